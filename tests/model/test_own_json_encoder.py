"""A program replaces `JSONEncoder.default`, so that all of its JSON can have further types."""

import json
from decimal import Decimal
from uuid import UUID

import pytest

from trio_extreme import InvalidArgument, NewEvent


@pytest.fixture(autouse=True)
def own_encoder(monkeypatch):
    def default(self, value):
        return f"own {value}" if isinstance(value, Decimal | UUID) else usual(self, value)

    usual = json.JSONEncoder.default
    monkeypatch.setattr(json.JSONEncoder, "default", default)


def test_it_converts_data_and_metadata():
    event = NewEvent.json("Paid", [Decimal("1.50")], [Decimal(2)])
    assert (event.data, event.metadata) == (b'["own 1.50"]', b'["own 2"]')


def test_the_argument_and_the_form_of_ids_in_metadata_take_precedence():
    assert NewEvent.json("Paid", Decimal(1), default=int).data == b"1"
    assert json.loads(NewEvent.json("Paid", {}, UUID(int=1)).metadata) == str(UUID(int=1))


def test_a_value_that_it_rejects_still_gets_the_remedy():
    with pytest.raises(InvalidArgument, match="type set is not JSON serializable; pass default="):
        NewEvent.json("Paid", {1})
