"""Parts that several commands share: options and arguments, input, output and errors."""
