"""`VERSIONS` has the attributes of the first release."""

import pytest

from trio_extreme.embedded import VERSIONS

ALL = {*VERSIONS}
FROM_5 = ALL - {"3.9.4", "4.1.1"}
FROM_20 = FROM_5 - {"5.0"}
FROM_22 = FROM_20 - {"20.10"}


@pytest.mark.parametrize(
    ("name", "versions"),
    {
        "acknowledges_before_looking": ALL - FROM_20,
        "answers_impossible_transactions": ALL,
        "deletes_what_never_was": ALL - FROM_22,
        "is_recorded": ALL,
        "lets_operators_project": FROM_5,
        "lets_settings_rule_groups": ALL - FROM_5,
        "lets_users_see_themselves": set(),
        "notes_what_is_not_handled": {"3.9.4"},
        "number_recreates": ALL,
        "opens_administration": ALL - FROM_5,
        "opens_statistics": ALL - {"23.10"},
        "owns_passwords": FROM_20,
        "replays_some": FROM_20,
        "says_where_it_was": FROM_20,
        "takes_any_for_metastream": ALL - FROM_22,
        "tells_features": FROM_20,
        "tells_parked": FROM_22,
        "tells_retries": ALL - {"3.9.4"},
        "watches_both_ways": FROM_5,
    }.items(),
)
def test_an_attribute_of_the_first_release_is_true_for_these_versions(name, versions):
    assert {short for short, version in VERSIONS.items() if getattr(version, name)} == versions


def test_the_former_name_of_refused_group_settings():
    checks = VERSIONS["23.10"].group_checks
    assert checks is type(checks).TOLD
