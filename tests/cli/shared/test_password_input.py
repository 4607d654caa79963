"""`--password-stdin` reads only the beginning of a large input."""

import subprocess
import sys

import pytest

from tests.support.command_line import wait_for_login


@pytest.mark.slow
@pytest.mark.parametrize("byte", [b"x", b"\0"], ids=["text", "binary"])
def test_a_huge_line_is_rejected_before_its_end(server, tmp_path, byte):
    path = tmp_path / "input"
    path.write_bytes(byte * 4_000_000)
    command = [sys.executable, "-m", "trio_extreme", "user", "create", "ana", "--password-stdin", "--url"]
    with path.open("rb", buffering=0) as file:
        result = subprocess.run([*command, server.admin_url], stdin=file, capture_output=True, check=False)
        assert file.tell() < 2_000_000
    assert result.returncode == 2
    assert b"--password-stdin: the first line" in result.stderr


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_the_first_line_of_a_large_file_is_the_password(admin, server, encoding):
    # In UTF-16, the limit falls within one of these characters.
    text = "magic\n" + "\N{KEY}" * 20_000
    assert admin("user create", encoding, "--password-stdin", stdin=text.encode(encoding)).code == 0
    wait_for_login(server, encoding, "magic")
