CREATE TABLE checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT);
CREATE TABLE account_balances (account TEXT PRIMARY KEY, balance NUMERIC NOT NULL);
