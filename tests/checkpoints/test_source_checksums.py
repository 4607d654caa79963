"""The names of a `ReadModelVersion`, and the checksum with which it notices a forgotten number."""

import ast
import re
import runpy
import sys
from pathlib import Path

import pytest

from trio_extreme import InvalidArgument, ReadModelVersion

VERSION = ReadModelVersion("reports", "1")

CODE = '''\
V = ReadModelVersion("a", "1")
V.check_sources([__file__], "")
SQL = f"""
SELECT {x!r:>{y}} é

#> 1"""


def f():
    return [1,
        2]
match f(files=1, checksum=2, other=3):
    case None:
        g()
        h()
STEP = '1'
'''

EVERY_KIND_OF_SYNTAX = """\
import a.b as c
from . import d
@e(*f, g=1, **h)
class I(J, metaclass=K):
    l: list[int] = [m async for m in n if not m]
    async def o(self, p, /, q=b"r", *s, t: "u" = ..., **v) -> None:
        global w
        async with x as y, z:
            try:
                await (lambda a=1j: (yield))()
            except* (B, C) as d:
                raise E from None
            finally:
                del f[1:2, ::3]
        while (g := -1.5) < h <= i and j or k:
            l @= {**m, "n": {o}} if p else f"{q=} {r:{s}.2f} {t:} {{"
        match u:
            case [V(w, x=False), *y] | {"z": 1, **a} if b:
                assert c, "d"
"""


def told_checksum(files):
    with pytest.raises(InvalidArgument, match="no checksum yet") as raised:
        VERSION.check_sources(files, "")
    return re.search(r'write checksum="(\w+)"', str(raised.value))[1]


@pytest.fixture
def save(tmp_path):
    def save_file(text, name="model.py"):
        (tmp_path / name).write_bytes(text.encode())
        return tmp_path / name

    return save_file


def test_the_schema_is_named_after_the_model_and_the_number():
    version = ReadModelVersion("reports", "20270104_0930")
    assert (version.schema, repr(version)) == ("reports_v20270104_0930", "<ReadModelVersion reports_v20270104_0930>")
    assert len(ReadModelVersion("a" * 36, "1" * 25).schema) == 63


@pytest.mark.parametrize("name", ["", "A", "a-b", "1a", "é", "a\n", "pg_a", "a" * 37, "a_v1", None])
def test_a_name_that_needs_quotes_or_is_ambiguous_is_rejected(name):
    with pytest.raises(InvalidArgument, match="name must be"):
        ReadModelVersion(name, "1")


@pytest.mark.parametrize("number", ["20270104T0930", "2027-01-04", "v1", "", "1\n", "1" * 26, 1])
def test_a_wrong_number_is_rejected_with_a_right_one(number):
    with pytest.raises(InvalidArgument, match="number must be") as raised:
        ReadModelVersion("reports", number)
    ReadModelVersion("reports", re.search(r"such as '(\w+)'", str(raised.value))[1])


def test_checksums_in_the_code_of_users_stay_valid_in_every_release_and_python(save):
    files = [save(CODE), save(EVERY_KIND_OF_SYNTAX, "syntax.py"), save("SELECT 1;\n", "setup.sql")]
    assert [told_checksum([file]) for file in files] == ["c82b896fc2bd", "5b7b937be5b4", "5ed5418b47e2"]
    VERSION.check_sources(files, "a17922aa94a5")


@pytest.mark.parametrize(
    "edited",
    [
        CODE.replace("\n", "\r\n"),
        "\ufeff" + CODE,
        f"# New.\n\n{CODE}\n# End.",
        CODE.replace("[1,", "[1,  # One.\n\n"),
        CODE.rstrip(),
        CODE.replace('("a", "1")', '(  # é\n    "a",\n    number="2",\n)').replace('], "")', "], checksum='0f',\n)"),
        CODE.replace("    return", '    """Two."""\n    return'),
        CODE.replace("    return", "\treturn"),
        ast.unparse(ast.parse(CODE)),
    ],
    ids=range(9),
)
def test_comments_formatting_and_the_number_do_not_count(save, edited):
    checksum = told_checksum([save(CODE)])
    VERSION.check_sources([save(edited)], checksum)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("#> 1", "#> 2"),
        ("é\n\n", "é\n"),
        ("2]", "3]"),
        ("2]", "2.0]"),
        ("!r", ""),
        ("        h()", "h()"),
        ("None", "False"),
        ("other=3", "other=4"),
        ("checksum=2", "checksum=3"),
        ("'1'", "'2'"),
    ],
)
def test_any_other_edit_is_noticed(save, old, new):
    checksum = told_checksum([save(CODE)])
    with pytest.raises(InvalidArgument, match="sources of version 1 of 'reports' have changed"):
        VERSION.check_sources([save(CODE.replace(old, new))], checksum)


TEMPLATE = """db.defer(t"UPDATE {table:i} SET n = {row["n"] + 1} WHERE id = {id} AND " t"{condition:q}")"""


def test_the_checksum_of_a_template_stays_valid_in_every_release(save):
    VERSION.check_sources([save(TEMPLATE)], "bae6a810f070")


def test_after_the_upgrade_a_file_with_a_template_needs_only_the_new_checksum(save):
    of_release_0_15 = "c097f8756501"
    with pytest.raises(InvalidArgument, match="have changed") as raised:
        VERSION.check_sources([save(TEMPLATE)], of_release_0_15)
    VERSION.check_sources([save(TEMPLATE)], re.search(r'write checksum="(\w+)"', str(raised.value))[1])


@pytest.mark.parametrize(
    ("old", "new"), [('["n"] + 1', "['n']+1"), ("{id}", "{ (id) }"), ('" t"', ""), ("{id}", "{\n    id  # Why.\n}")]
)
def test_the_formatting_of_a_template_does_not_count(save, old, new):
    assert old in TEMPLATE
    checksum = told_checksum([save(TEMPLATE)])
    VERSION.check_sources([save(TEMPLATE.replace(old, new))], checksum)


@pytest.mark.parametrize(
    ("old", "new"), [("+ 1", "+ 2"), ("{id}", "{key}"), ("{id}", "{id!s}"), (":i", ":l"), ("AND", "OR"), ('t"', 'f"')]
)
def test_any_other_edit_of_a_template_is_noticed(save, old, new):
    checksum = told_checksum([save(TEMPLATE)])
    with pytest.raises(InvalidArgument, match="have changed"):
        VERSION.check_sources([save(TEMPLATE.replace(old, new))], checksum)


def test_a_second_edit_within_a_minute_gets_another_number(save):
    def told_number(current):
        with pytest.raises(InvalidArgument, match="have changed") as raised:
            ReadModelVersion("reports", current).check_sources([save(CODE)], "0f")
        return re.search(r'number to "(\w+)"', str(raised.value))[1]

    first = told_number("1")
    assert told_number(first) > first


def test_a_hundred_files_count_without_their_names_and_order(save):
    checksum = told_checksum([save(f"SELECT {number};\n", f"{number}.sql") for number in range(100)])
    moved = [save(f"SELECT {number};\r\n", f"moved{99 - number}.sql") for number in range(100)]
    VERSION.check_sources((str(file) for file in [*reversed(moved), moved[0]]), checksum)
    with pytest.raises(InvalidArgument, match="have changed"):
        VERSION.check_sources(moved[1:], checksum)


@pytest.mark.parametrize("name", ["gone.py", "model.pyc", "."])
def test_without_the_sources_the_check_fails(save, tmp_path, name):
    save("", "model.pyc")
    with pytest.raises(InvalidArgument, match="where the sources are"):
        VERSION.check_sources([tmp_path / name], "0f")


@pytest.mark.parametrize("files", [[], __file__, Path(__file__), re, [re]], ids=range(5))
def test_files_must_be_a_list_of_paths(files):
    with pytest.raises(InvalidArgument, match=r"files must be a (list|path)"):
        VERSION.check_sources(files, "0f")


PLAIN = 'V = ReadModelVersion("a", "{number}")\n'
CALL = 'V.check_sources(FILES, "{checksum}")\n'
LAYOUTS = [
    {"model": PLAIN + CALL},
    {"model": PLAIN, "main": CALL},
    {"main": PLAIN + CALL},
    {"model": f"{PLAIN}def release():\n    {CALL}", "main": "release()"},
    {"model": 'import trio_extreme as te\nV = te.ReadModelVersion(number="{number}", name="a")\n' + CALL},
    {"model": 'from trio_extreme import ReadModelVersion as Version\nV = Version("a", "{number}")\n' + CALL},
    {"model": 'N: str = "{number}"\nSUM = "{checksum}"\nV = ReadModelVersion("a", N)\nV.check_sources(FILES, SUM)'},
    {"model": PLAIN + 'SUM = "{checksum}"\n', "main": "V.check_sources(FILES, SUM)"},
    {
        "conf": 'NUMBER = "{number}"\nSUM = "{checksum}"\n',
        "model": 'V = ReadModelVersion("a", conf.NUMBER)\n',
        "main": "V.check_sources(FILES, conf.SUM)",
    },
    {"model": f'{PLAIN}W = ReadModelVersion("b", "1")\n{CALL}W.check_sources(FILES, "{{checksum}}")\n'},
]


@pytest.mark.parametrize("layout", LAYOUTS, ids=range(len(LAYOUTS)))
def test_pasting_the_number_and_the_checksum_once_is_enough(layout, save, tmp_path, monkeypatch):
    def run(step, number, checksum):
        head = "import conf\nfrom trio_extreme import ReadModelVersion\nFILES = ['model.py', 'conf.py']\n"
        for name, start in {"conf": "", "model": f"{head}STEP = {step!r}\n", "main": "from model import *\n"}.items():
            save(start + layout.get(name, "").format(number=number, checksum=checksum), f"{name}.py")
        try:
            runpy.run_path("main.py")
        except InvalidArgument as error:
            return re.findall(r'"(\w+)"', str(error))
        finally:
            sys.modules.pop("conf", None)
            sys.modules.pop("model", None)
        return None

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (first,) = run("2", "1", "")
    assert run("2", "1", first) is None
    # After this edit, the step has the same text as the old number.
    number, second = run("1", "1", first)
    assert run("1", number, second) is None
