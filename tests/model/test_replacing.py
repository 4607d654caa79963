"""`copy.replace` and `dataclasses.replace` return what the method `replace` of a value returns."""

import copy
import dataclasses
import inspect
import pickle
import traceback

import pydantic
import pytest

import trio_extreme
from trio_extreme import Acl, DefaultAcl, InvalidArgument, NewEvent, PersistentSettings, Settings, StreamMetadata
from trio_extreme.model.groups import given_settings


def method(value, **changes):
    return value.replace(**changes)


each_way = pytest.mark.parametrize(
    "replace", [method, copy.replace, dataclasses.replace], ids=["method", "copy", "dataclasses"]
)

GRPC = Settings.from_url("esdb://ana:secret@localhost:2114?tls=false&defaultDeadline=5000")
UNUSUAL = StreamMetadata.parse(
    b'{"$maxAge":100000000000,"$tb":3,"$acl":{"$r":"","$w":"ana"},"rate":0.12345678901234567890123,"x":NaN}', version=4
)
DEFAULTS = DefaultAcl.parse(b'{"$userStreamAcl":{"$r":"ana"},"rate":0.12345678901234567890123}', version=2)
CHANGES = [
    (GRPC, {}),
    (GRPC, {"port": 1}),
    (GRPC, {"port": 1, "http_port": 2114}),
    (GRPC, {"operation_timeout": GRPC.operation_timeout}),
    (GRPC.replace(port=1), {"grpc": False}),
    (PersistentSettings(), {"max_retry_count": 10}),
    (PersistentSettings(resolve_link_tos=True, message_timeout=5), {"buffer_size": 900}),
    (UNUSUAL, {}),
    (UNUSUAL, {"truncate_before": None}),
    (UNUSUAL, {"acl": Acl(write="ana"), "max_count": 5}),
    (UNUSUAL.replace(acl=None), {"max_count": 5}),
    (UNUSUAL.replace(acl=None), {"version": UNUSUAL.version}),
    (StreamMetadata(), {"truncate_before": None}),
    (UNUSUAL.acl, {"write": ["ben"]}),
    (DEFAULTS, {"user_streams": None}),
]


@pytest.mark.parametrize("replace", [copy.replace, dataclasses.replace])
@pytest.mark.parametrize(("value", "changes"), CHANGES)
def test_the_copy_has_the_same_state(replace, value, changes):
    before = repr(value.__getstate__())
    found, expected = replace(value, **changes), value.replace(**changes)
    assert type(found) is type(value)
    assert found.__getstate__() == expected.__getstate__()
    assert repr(value.__getstate__()) == before


def test_every_value_with_the_method_is_covered():
    exported = [getattr(trio_extreme, name) for name in trio_extreme.__all__]
    classes = {each for each in exported if dataclasses.is_dataclass(each) and hasattr(each, "replace")}
    assert classes == {type(value) for value, _ in CHANGES}


@each_way
async def test_a_removal_is_written_and_other_values_stay(conn, replace):
    stored = b'{"$tb":3,"rate":0.12345678901234567890123}'
    await conn.append("$$orders", NewEvent("$metadata", stored, is_json=True))
    await conn.set_metadata("orders", replace(await conn.get_metadata("orders"), truncate_before=None))
    assert (await conn.read_event("$$orders", 1)).data == b'{"rate":0.12345678901234567890123}'


@each_way
@pytest.mark.parametrize("cls", [StreamMetadata, DefaultAcl])
def test_an_unreadable_document_cannot_be_changed(replace, cls):
    document = cls.parse(b'{"$maxCount":"100","$acl":{"$r":"clerks"},"$userStreamAcl":1}')
    with pytest.raises(InvalidArgument, match="the stored JSON is invalid"):
        replace(document, custom={"owner": "sales"})


@each_way
def test_the_web_port_follows_a_grpc_port_unless_it_is_passed(replace):
    assert replace(GRPC, port=1).http_port == 1
    assert replace(GRPC, port=1, http_port=GRPC.http_port).http_port == 2114


@each_way
def test_a_default_value_counts_as_passed(replace):
    assert given_settings(replace(PersistentSettings(), max_retry_count=10)) == {"max_retry_count": 10}


def test_a_new_value_does_not_depend_on_the_order_in_which_python_passes_it():
    assert Settings(_original=GRPC, host=GRPC.host, port=1) == GRPC.replace(port=1)


@each_way
def test_only_the_changed_rights_are_checked(replace):
    assert replace(UNUSUAL.acl, write=None).members() == {"$r": ""}
    with pytest.raises(InvalidArgument, match=r"^write must be"):
        replace(UNUSUAL.acl, write="")


@each_way
@pytest.mark.parametrize(
    ("value", "name"), [(GRPC, "page_size"), (PersistentSettings(), "buffer_size"), (UNUSUAL, "max_count")]
)
def test_changes_are_checked(replace, value, name):
    with pytest.raises(InvalidArgument, match=f"^{name} must be"):
        replace(value, **{name: 0})
    with pytest.raises(TypeError, match="misspelled"):
        replace(value, misspelled=1)


def test_an_error_of_copy_replace_has_no_frame_with_the_password():
    with pytest.raises(InvalidArgument) as caught:
        copy.replace(GRPC, page_size=0)
    frames = [frame for frame, _ in traceback.walk_tb(caught.tb.tb_next)]
    assert "secret" not in repr([dict(frame.f_locals) for frame in frames])


@each_way
def test_a_subclass_keeps_its_fields(replace):
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Regional(Settings):
        region: str = ""

    changed = replace(Regional(grpc=True, port=2114, http_port=2114, region="north"), port=1)
    assert (type(changed), changed.region, changed.http_port) == (Regional, "north", 1)


@pytest.mark.parametrize("value", [GRPC, PersistentSettings(), UNUSUAL, UNUSUAL.acl, DEFAULTS])
def test_a_copy_does_not_hold_its_original(value):
    changed = dataclasses.replace(value)
    assert b"_original" not in pickle.dumps(changed)
    assert "_original" not in dataclasses.asdict(changed)
    assert inspect.signature(type(value)).parameters["_original"].default is None


@pytest.mark.parametrize("value", [PersistentSettings(start_from=3), StreamMetadata(max_count=3, acl=Acl(read="ana"))])
def test_pydantic_converts_the_values(value):
    adapter = pydantic.TypeAdapter(type(value))
    data = adapter.dump_json(value)
    assert b"_original" not in data
    assert adapter.validate_json(data) == value
