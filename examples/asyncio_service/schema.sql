CREATE TABLE account_balances (account TEXT PRIMARY KEY, balance NUMERIC NOT NULL);
