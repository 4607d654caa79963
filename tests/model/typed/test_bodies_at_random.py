"""Seeded classes and JSON: `parse` agrees with plain pydantic, and `encode` accepts only what comes back."""

import enum
import json
from collections import Counter
from dataclasses import dataclass, field, fields, is_dataclass, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from random import Random
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    TypeAdapter,
    ValidationError,
    WrapValidator,
    create_model,
    model_validator,
)

from trio_extreme import EventTypes, InvalidArgument, NewEvent, UnreadableEvent
from trio_extreme.testing import recorded

pytestmark = pytest.mark.slow

NUMBERS = ["19.90", "19.99", "20.0", "1", "-0.10", "1e2", "1.5E-3", "1.123456789012345678901234567", "7" * 25]


class Small(enum.IntEnum):
    ONE = 1


class Large(enum.IntEnum):
    ONE = 1


class Point(NamedTuple):
    x: Decimal


class Size(NamedTuple):
    x: Decimal


@dataclass
class Kind:
    """An annotation, and a function that returns JSON for it with the value that it stands for."""

    annotation: Any
    sample: Any


class Maker:
    """Makes the classes of one seed. Their validators write down what they get."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.seen = []

    def scalar(self):
        def one_of(annotation, read, *texts):
            return Kind(
                annotation, lambda: (text := self.random.choice(texts), read(json.loads(text, parse_float=str)))
            )

        decimal = one_of(Decimal, Decimal, *NUMBERS, '"19.90"')
        return self.random.choice(
            [
                *[decimal] * 6,
                one_of(float, float, *NUMBERS),
                one_of(int, int, "1", "-20"),
                one_of(str, str, '"19.90"', '"a\\": 1.10, [2.50"'),
                one_of(bool, bool, "true"),
                one_of(Any, str, *NUMBERS, '"text"'),
                one_of(Literal["free"], str, '"free"'),
                one_of(datetime, datetime.fromisoformat, '"2026-01-02T03:04:05.600Z"', '"2026-01-02T03:04:05+01:00"'),
                one_of(date, date.fromisoformat, '"2026-01-02"'),
                *[one_of(kind, kind, "1") for kind in (Small, Large)],
                *[one_of(kind, lambda items, kind=kind: kind(Decimal(items[0])), "[2.50]") for kind in (Point, Size)],
            ]
        )

    def kind(self, depth):
        if not depth:
            return self.scalar()
        make = self.random.choice([self.items, self.entries, self.union, self.union, self.validated, self.record, None])
        return self.scalar() if make is None else make(depth - 1)

    def items(self, depth):
        def sample():
            texts, values = zip(*[item.sample() for _ in range(2)], strict=True)
            return f"[{', '.join(texts)}]", list(values)

        item = self.kind(depth)
        return Kind(list[item.annotation], sample)

    def entries(self, depth):
        def sample():
            text, value = item.sample()
            return f'{{"key": {text}}}', {"key": value}

        item = self.kind(depth)
        return Kind(dict[str, item.annotation], sample)

    def union(self, depth):
        first, second = self.kind(depth), self.kind(depth)
        if Any in (first.annotation, second.annotation) or self.random.random() < 0.2:
            first, second = Kind(list[first.annotation], lambda: ("[]", [])), Kind(None, lambda: ("null", None))
        return Kind(first.annotation | second.annotation, lambda: self.random.choice([first, second]).sample())

    def validated(self, depth):
        def note(value):
            self.seen.append(repr(value))
            return value

        inner = self.kind(depth)
        wrap = WrapValidator(lambda value, handler: handler(note(value)))
        plain = PlainValidator(lambda value: TypeAdapter(inner.annotation).validate_python(note(value)))
        mode = self.random.choice([BeforeValidator(note), plain, wrap, AfterValidator(lambda value: value)])
        return Kind(Annotated[inner.annotation, mode], inner.sample)

    def record(self, depth):
        def sample():
            given = {name: kinds[name].sample() for name in kinds if name not in optional or self.random.random() < 0.7}
            by_key = {keys[name]: text for name, (text, _) in given.items()}
            text = ", ".join(f'"{key}":{text}' for key, text in by_key.items())
            values = {name: value for name, (_, value) in given.items()}
            return f"{{{text}}}", cls(**values) if is_dataclass(cls) else cls.model_construct().model_copy(
                update=values
            )

        kinds = {name: self.kind(depth) for name in self.random.sample("abc", self.random.randint(1, 3))}
        optional = {name: kind.sample()[1] for name, kind in kinds.items() if self.random.random() < 0.3}
        defaults = {name: {"default_factory": lambda value=value: value} for name, value in optional.items()}
        keys = {name: name for name in kinds}
        cls = self.dataclass(kinds, defaults) if self.random.random() < 0.5 else self.model(kinds, defaults, keys)
        return Kind(cls, sample)

    def dataclass(self, kinds, defaults):
        declared = [(name, kind.annotation, field(**defaults.get(name, {}))) for name, kind in kinds.items()]
        if self.random.random() < 0.2:
            count = iter(range(10**9))
            make = self.random.choice([int, lambda: next(count)])
            declared.append(("computed", int, field(init=False, default_factory=make)))
        return make_dataclass("Data", declared, kw_only=True, namespace={"__pydantic_config__": ConfigDict()})

    def model(self, kinds, defaults, keys):
        def note(_, data):
            self.seen.append(repr(data))
            return data

        declared = {}
        for name, kind in kinds.items():
            # The alias of one field can be the name of another.
            keys[name] = self.random.choice([name, name, name.upper(), "b" if name == "a" else name])
            alias = self.random.choice([keys[name], AliasChoices("other", keys[name])])
            options = {"validation_alias": alias, "serialization_alias": keys[name], **defaults.get(name, {})}
            declared[name] = kind.annotation, Field(**options)
        config = ConfigDict(extra=self.random.choice(["ignore", "allow"]), populate_by_name=self.random.random() < 0.5)
        validators = {"note": model_validator(mode="before")(classmethod(note))} if self.random.random() < 0.15 else {}
        return create_model("Model", __config__=config, __validators__=validators, **declared)


def content(value, number):
    """Return a value with the types of all its parts, and with `number` applied to each Decimal."""
    if is_dataclass(value):
        return type(value), {
            each.name: content(getattr(value, each.name), number) for each in fields(value) if each.init
        }
    if isinstance(value, BaseModel | dict):
        return type(value), {key: content(item, number) for key, item in dict(value).items()}
    if isinstance(value, list | tuple):
        return type(value), [content(item, number) for item in value]
    return type(value), number(value) if isinstance(value, Decimal) else value


def assert_same_meaning(written, read):
    """Compare two results of `content`. A value may lose its enum or kind of sequence, but not get an unrelated one."""
    (ours, value), (theirs, found) = written, read
    if not issubclass(theirs, ours):
        assert not issubclass(theirs, enum.Enum)
        assert not hasattr(theirs, "_fields")
    if isinstance(value, dict):
        assert (theirs, found.keys()) == (ours, value.keys())
        value, found = list(value.values()), [found[key] for key in value]
    if isinstance(value, list):
        for pair in zip(value, found, strict=True):
            assert_same_meaning(*pair)
    else:
        assert found == value


def outcome(maker, read):
    """Return what was read, or None, and what the validators got meanwhile."""
    maker.seen.clear()
    try:
        return read(), list(maker.seen)
    except ValidationError:
        return None, sorted(set(maker.seen))


def check_reading(maker, cls, data, happened):
    plain, plain_saw = outcome(maker, lambda: TypeAdapter(cls).validate_json(data))
    try:
        ours, ours_saw = outcome(maker, lambda: recorded("Body", data).parse(cls))
    except UnreadableEvent as error:
        if "would lose digits" not in str(error) or not plain_saw:
            raise
        happened["lost digits"] += 1
        return
    assert (content(ours, float), ours_saw) == (content(plain, float), plain_saw)
    happened["more digits"] += content(ours, Decimal) != content(plain, Decimal)
    happened["validators"] += bool(ours_saw)


def check_writing(maker, body, happened):
    types = EventTypes(type(body))
    maker.seen.clear()
    try:
        TypeAdapter(type(body)).dump_json(body, warnings="error")
    except AttributeError, ValueError:
        # pydantic itself cannot write some unions.
        return
    try:
        new = NewEvent.of(body)
    except InvalidArgument as error:
        # The values have their declared types, so only reading them back can fail.
        if "could not be read back" not in str(error) and "inside a set" not in str(error):
            raise
        with pytest.raises(InvalidArgument):
            types.encode(body)
        happened["refused"] += 1
        return
    assert types.encode(body).data == new.data
    if "computed" not in repr(body):
        plain = TypeAdapter(type(body)).dump_python(body, mode="json", by_alias=True)
        assert new.data == NewEvent.json("Body", plain).data
    read = types.decode(recorded(new.type, new.data))
    assert_same_meaning(content(body, Decimal), content(read, Decimal))
    assert not is_dataclass(body) or getattr(read, "computed", 0) == getattr(body, "computed", 0)
    happened["accepted"] += 1


@pytest.mark.parametrize(
    "seeds", [range(150), pytest.param(range(150, 6000), marks=pytest.mark.long)], ids=lambda seeds: str(seeds.stop)
)
def test_random_classes_read_and_write_what_is_stored(seeds):
    happened = Counter()
    for seed in seeds:
        maker = Maker(seed)
        kind = maker.record(depth=seed % 3 + 1)
        for _ in range(4):
            text, body = kind.sample()
            try:
                check_reading(maker, kind.annotation, text.encode(), happened)
                check_writing(maker, body, happened)
            except Exception as error:
                error.add_note(f"seed {seed}: {text}")
                raise
    assert min(happened[each] for each in ("more digits", "validators", "refused", "accepted")) >= 10, happened
