"""What the stores in SQL databases share: transactions, statements, and the classification of errors."""
