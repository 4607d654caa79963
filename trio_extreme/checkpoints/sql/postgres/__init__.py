"""The parts for PostgreSQL alone: advisory locks, heartbeats, schemas, and protection during a restore."""
