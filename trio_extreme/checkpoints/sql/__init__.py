"""The common parts of the stores in SQL databases: transactions, statements, and the classification of errors."""
