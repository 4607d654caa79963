"""The names that fields of `ServerVersion` had in the first release. Programs that use them keep working."""

from __future__ import annotations

from operator import attrgetter


def _same_as(name: str) -> property:
    return property(attrgetter(name), doc=f"The same as `{name}`.")


class FormerNames:
    """A base class of `ServerVersion`."""

    acknowledges_before_looking = _same_as("accepts_any_transaction_write")
    deletes_what_never_was = _same_as("deletes_missing_streams")
    lets_operators_project = _same_as("ops_manage_projections")
    lets_settings_rule_groups = _same_as("groups_use_settings_acl")
    notes_what_is_not_handled = _same_as("checkpoints_first_unhandled")
    opens_administration = _same_as("has_public_administration")
    opens_statistics = _same_as("has_public_statistics")
    owns_passwords = _same_as("changes_own_password_only")
    replays_some = _same_as("supports_stop_at")
    says_where_it_was = _same_as("repeats_position")
    takes_any_for_metastream = _same_as("has_loose_metastream_prefix")
    tells_features = _same_as("shows_features")
    tells_parked = _same_as("counts_parked")
    tells_retries = _same_as("sends_retry_count")
    watches_both_ways = _same_as("heartbeats_when_idle")

    # The recordings show that these are the same for all versions.

    #: Its behaviour is taken from recordings of a running server.
    is_recorded = True
    #: An append that expects the last number of a soft-deleted stream recreates it.
    number_recreates = True
    #: A request with a transaction id at which no record begins is answered.
    answers_impossible_transactions = True
    #: A request to scavenge is answered over TCP, if the user has the right.
    answers_scavenges = True
    #: `/users/LOGIN` shows users without the role `$admins` their own account. They have `/users/$current`.
    lets_users_see_themselves = False
