"""The connections of the stores for psycopg, SQLAlchemy and Django, behind the interface in `base.py`."""
