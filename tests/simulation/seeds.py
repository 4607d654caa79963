"""Seeds that failed once, and seeds that find the planted bugs.

A seed's day changes with the simulation. So a fixed bug is kept in two ways: as a seed here, and as a planted bug in
`bugs_*`, for which `--pin` finds new seeds.
"""

DAYS, DAYS_WITH_A_FILE = 5, 2
"""How many of the first seeds are run each time, with a node in memory and with one that has a file."""

FAILED = {
    301307: "an append was reported as refused while its first attempt was still queued in the server",
    4319: "a consumer that timed out before its confirmation stayed in its group, and its events were parked",
    33: "a waiting live subscription was queued twice, so every event would have been pushed twice",
    43: "an append with NO_STREAM was written twice, because it was sent again after a soft delete",
    114: "a live subscription was never reopened if it waited in the limiter when its session ended",
    1601835: "an append with NO_STREAM was reported as refused, but its first attempt arrived after a soft delete",
    2006273: "after a reconnect, a repeated request was sent after the lookup of a later one",
    1202281: "a subscription ended because two sessions in a row happened to die while it read one event",
}
"""Seeds that ever failed, and why."""

FAILED_OVER_GRPC = {
    15: "a filtered subscription with room for one event overflowed with the server's reports alone, again and again",
    264: "a subscription waited for ever when the call that replaced its broken one got no answer",
    504: "a live subscription reported no gap when its stream was deleted between a broken call and the next one",
    12000214: "the simulation expected a filtered read to end although the node had dropped its page",
    12000231: "the simulation expected a reconnect while a group's retries hid that the way to the node was cut",
    15000788: "a live subscription to a deleted stream reported no gap after it was recreated twice in an outage",
}

FOUND_BY = {
    "acked_by_the_targets_id": 19,
    "acked_with_the_groups_name": 0,
    "acks_lost_on_leaving": 95,
    "acked_over_the_next_session": 54,
    "limiter_leaks_with_each_reconnect": 0,
    "join_cancelled_before_its_answer": 0,
    "late_confirmation_ignored": 4,
    "more_out_than_asked_for": 0,
    "checkpoint_ahead": 26,
    "answered_before_the_commit": 1,
    "empty_append_sent_as_it_is": 8,
    "empty_transaction_committed": 11,
    "scavenged_start_trusted": 51,
    "scavenged_start_trusted_with_a_filter": 220,
    "end_of_index_believed": 0,
    "caught_up_with_index_believed": 5,
    "read_back_from_inside_a_transaction": 5,
    "page_back_from_inside_a_transaction": 15,
    "buffer_kept_across_sessions": 0,
    "heartbeats_behind_requests": 0,
    "silence_not_noticed": 0,
    "limiter_leaks_on_cancellation": 0,
    "id_used_again": 0,
    "queue_lost_with_its_session": 5,
    "last_come_first_sent": 0,
    "no_second_read": 1,
    "ended_by_chance": 0,
    "buffered_counts_as_delivered": 3,
    "old_mailbox_delivered_too": 1,
    "inclusive_after_reconnect": 1,
    "caught_up_twice": 0,
    "tombstone_ends_the_log": 23,
    "unbounded_mailbox": 0,
    "exclusive_after_checkpoint": 15,
    "checkpoint_before_its_events": 3,
    "pushes_not_filtered": 0,
    "gap_not_reported": 11,
    "deaf_after_reconnect": 0,
    "resent_with_new_ids": 0,
    "any_resent_without_looking": 1,
    "no_stream_taken_for_a_number": 43,
    "committed_after_an_error": 0,
    "committed_in_doubt": 23,
    "any_commit_sent_again": 8,
    "written_to_a_transaction_twice": 104,
    "sent_for_the_cancelled": 1,
    "doubt_forgotten": 5,
}
"""The seed that finds each planted bug."""

COVERING_DAYS = {"": [0, 6, 53, 60, 78], "grpc": [0, 16, 18, 74]}
"""For each kind of day, seeds that have all its situations together."""
