"""The library with default arguments, beside kurrentdbclient."""
