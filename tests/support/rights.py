"""Default ACLs that `set_default_acl` rejects, as another client stores them."""

from trio_extreme import NewEvent


def store_default_acl(conn, acl, **options):
    """Append a `DefaultAcl` as it is, even if it omits permissions."""
    return conn.append("$settings", NewEvent("$settings", acl.to_json(), is_json=True), **options)
