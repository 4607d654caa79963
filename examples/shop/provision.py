"""Creates the service's user, role and database, and grants their permissions. You can run it again."""

import os
from contextlib import suppress
from pathlib import Path

import psycopg
from psycopg.conninfo import conninfo_to_dict

from trio_extreme import ALL, START, Acl, DefaultAcl, PersistentSettings, Settings, UserExists, blocking


def provision_events(admin_url: str) -> None:
    service = Settings.from_env()
    if not (service.username and service.password):
        raise SystemExit("name the user in TRIO_EXTREME_URL, and set TRIO_EXTREME_PASSWORD_FILE")
    with blocking.open_admin(admin_url) as admin:
        try:
            admin.create_user(service.username, service.password, groups=["services"])
        except UserExists:
            user = admin.user(service.username)
            admin.update_user(user.login, full_name=user.full_name, groups={*user.groups, "services"})
    with blocking.open_connection(admin_url) as conn:
        # An omitted permission would stay open to everyone.
        streams = Acl(read="services", write="services", read_metadata="services", write_metadata=(), delete=())
        conn.set_default_acl(DefaultAcl(user_streams=streams))
        conn.update_metadata(ALL, acl=Acl(read="services"))
        conn.update_metadata("outbox-mailer", acl=Acl(write_metadata="services"))  # for its progress
        # With a filter, a persistent subscription can lose events.
        conn.ensure_persistent(ALL, "warehouse", PersistentSettings(start_from=START))
    with blocking.open_connection(service) as conn:
        conn.ping()  # fails if an existing user has another password


def provision_database(admin_url: str) -> None:
    url = Path(os.environ["DATABASE_URL_FILE"]).read_text().strip()
    login = conninfo_to_dict(url)
    role = login["user"]
    database = login["dbname"]
    with psycopg.connect(admin_url, autocommit=True) as db:
        with suppress(psycopg.errors.DuplicateObject):
            db.execute(t"CREATE ROLE {role:i} LOGIN PASSWORD {login['password']:l}")
        with suppress(psycopg.errors.DuplicateDatabase):
            db.execute(t"CREATE DATABASE {database:i}")
    with psycopg.connect(admin_url, dbname=database) as db:
        db.execute(t"GRANT CONNECT, CREATE ON DATABASE {database:i} TO {role:i}")  # for versions
        db.execute(t"GRANT CREATE ON SCHEMA public TO {role:i}")  # for stores without a version
    psycopg.connect(url).close()


if __name__ == "__main__":
    provision_events(os.environ["EVENTS_ADMIN_URL"])
    provision_database(os.environ["DATABASE_ADMIN_URL"])
