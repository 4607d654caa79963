"""Types with a schema of their own are stored as pydantic writes them, and read back."""

import importlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from typing import Annotated

import pytest
from pydantic import GetPydanticSchema, PositiveInt, create_model
from pydantic_core import core_schema

from trio_extreme import EventTypes, InvalidArgument, NewEvent
from trio_extreme.testing import recorded

#: A type of each module of pydantic-extra-types that needs no further package, with the JSON of a value.
EXTRA_TYPES = {
    "color.Color": "#ff8800",
    "coordinate.Coordinate": {"latitude": 44.8, "longitude": 20.5},
    "coordinate.Latitude": 44.8,
    "coordinate.Longitude": 20.5,
    "domain.DomainStr": "example.org",
    "dsn.PostgresDsn": "postgresql://db.example.org/shop",
    "dsn.RedisDsn": "redis://cache.example.org:6379/0",
    "epoch.Integer": 1_700_000_000,
    "epoch.Number": 1_700_000_000.5,
    "iban.IBAN": "DE89370400440532013000",
    "isbn.ISBN": "9780306406157",
    "mac_address.MacAddress": "00:00:5e:00:53:01",
    "mime_types.MimeType": "application/json",
    "path.ResolvedExistingPath": __file__,
    "payment.PaymentCardNumber": "4242424242424242",
    "routing_number.ABARoutingNumber": "122105155",
    "s3.S3Path": "s3://bucket/folder/file.csv",
    "timezone_name.TimeZoneName": "UTC",
    "uuid_types.UUID7": "018f0e8c-7a6a-7b1c-a3e4-fdf3e0ef7a4a",
}


def check_round_trip(kind, value):
    """Store a value alone and in containers, in a model and in a dataclass."""
    fields = {"alone": (kind, value), "optional": (kind | None, value), "many": (list[kind], [value])}
    model = create_model("Body", **{name: (declared, ...) for name, (declared, _) in fields.items()})
    plain = make_dataclass("Body", [(name, declared) for name, (declared, _) in fields.items()])
    body = model.model_validate_json(json.dumps({name: given for name, (_, given) in fields.items()}))
    for each in body, plain(**dict(body)):
        types = EventTypes(type(each))
        assert json.loads(NewEvent.of(each).data) == json.loads(body.model_dump_json())
        assert types.decode(recorded("Body", types.encode(each).data)) == each


@pytest.mark.parametrize(("name", "value"), EXTRA_TYPES.items(), ids=EXTRA_TYPES)
def test_the_types_of_pydantic_extra_types_are_written_and_read_back(name, value):
    module, _, member = name.partition(".")
    check_round_trip(getattr(importlib.import_module(f"pydantic_extra_types.{module}"), member), value)


@dataclass(frozen=True)
class ObjectId:
    text: str

    def __str__(self):
        return self.text


def with_schema(schema):
    return Annotated[ObjectId, GetPydanticSchema(lambda *_: schema)]


TEXT, INSTANCE = core_schema.str_schema(), core_schema.is_instance_schema(ObjectId)
SERIALIZERS = [core_schema.plain_serializer_function_ser_schema(str), core_schema.to_string_ser_schema()]


@pytest.mark.parametrize("serializer", SERIALIZERS, ids=["function", "to-string"])
@pytest.mark.parametrize("is_outside", [True, False])
def test_an_object_that_would_be_read_back_as_a_string_is_refused(serializer, is_outside):
    if is_outside:
        schema = core_schema.json_or_python_schema(TEXT, INSTANCE, serialization=serializer)
    else:
        schema = core_schema.json_or_python_schema(
            TEXT, core_schema.is_instance_schema(ObjectId, serialization=serializer)
        )
    body = create_model("Imported", document=(with_schema(schema), ...))(document=ObjectId("0123"))
    assert recorded("Imported", body).data == b'{"document":"0123"}'
    with pytest.raises(InvalidArgument, match=r"Imported\.document comes back as another value"):
        NewEvent.of(body)


def test_a_chain_whose_last_step_has_the_serializer_is_written_and_read_back():
    last = core_schema.no_info_plain_validator_function(ObjectId, serialization=SERIALIZERS[0])
    check_round_trip(with_schema(core_schema.chain_schema([TEXT, last])), "0123")


def test_the_fields_beside_a_custom_type_are_still_checked():
    custom = with_schema(core_schema.json_or_python_schema(TEXT, INSTANCE, serialization=SERIALIZERS[0]))
    with pytest.raises(InvalidArgument, match=r"Body\.count does not allow None"):
        NewEvent.of(make_dataclass("Body", [("document", custom), ("count", int)])(ObjectId("0123"), None))


def test_the_items_of_pydantics_own_containers_are_still_checked():
    with pytest.raises(InvalidArgument, match="does not allow this int"):
        NewEvent.of(make_dataclass("Body", [("counts", Sequence[PositiveInt])])([-1]))
