"""A message that advises a listener to start over also says what that does to a mailer."""

import ast
import re
from pathlib import Path

SOURCES = Path(__file__).parents[2] / "trio_extreme"
ADVICE = re.compile(
    r"call rebuild\(\)|needs a rebuild|rebuild (the|a|its|their|both)\b|empty(ing)? (the|its|each) read model"
    r"|remov(e|ing) (the|its) checkpoint"
)
EXEMPT = {
    # Its subscriber has handled no event.
    "model/values.py": "handled no event since",
    # The error that includes this text has the caveat.
    "listeners/diagnostics/projection_resets.py": "remedy = ",
    "copying/consumers/partitioned_checkpoints.py": "msg = ",
    # A new index of deadlines fires none again.
    "checkpoints/sql/deadlines.py": "on the Deadlines",
}


def test_advice_to_start_over_names_side_effects():
    found = [
        (path.relative_to(SOURCES).as_posix(), text)
        for path in SOURCES.rglob("*.py")
        if re.search("rebuild|read model|remov", source := path.read_text("utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Assign | ast.Raise | ast.Return)
        or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Call))
        if ADVICE.search(text := ast.unparse(node))
    ]
    assert len(found) > 20
    assert [
        (name, text)
        for name, text in found
        if not re.search("side effects|REPEATS_SIDE_EFFECTS", text) and EXEMPT.get(name, "\0") not in text
    ] == []
