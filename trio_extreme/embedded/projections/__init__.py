"""The standard projections, and those that users write in JavaScript. The node knows only `projections`."""
