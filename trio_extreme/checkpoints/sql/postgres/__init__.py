"""What only PostgreSQL has: advisory locks, heartbeats, schemas, and protection during a restore."""
