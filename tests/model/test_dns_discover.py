"""The Java client's option `dnsDiscover`."""

import pytest

from trio_extreme import InvalidArgument, Settings


@pytest.mark.parametrize("where", ["db", "ana:secret@db:2114", "[::1]:2113", "one:2113,two:2114"])
@pytest.mark.parametrize("scheme", ["esdb", "kurrentdb", "esdb+discover"])
@pytest.mark.parametrize(
    ("option", "meant"),
    [("dnsDiscover=true", "esdb+discover"), ("dnsdiscover=True", "esdb+discover"), ("dnsDiscover=false", "esdb")],
)
def test_the_option_means_the_same_as_a_scheme(where, scheme, option, meant):
    given = Settings.from_url(f"{scheme}://{where}?{option}&tls=false")
    assert given == Settings.from_url(f"{meant}://{where}?tls=false")


def test_the_option_is_true_or_false():
    with pytest.raises(InvalidArgument, match="dnsDiscover must be true or false, not 'yes'"):
        Settings.from_url("esdb://db?dnsDiscover=yes")
