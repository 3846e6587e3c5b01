import re

import pytest

from benchmarks.overhead import chat_start

pytest.importorskip("pty")


async def test_the_cpu_time_until_the_first_output_is_reported(capsys):
    await chat_start.main(["--repeats", "1"])
    assert float(re.match(r"first output: (\S+) CPU seconds", capsys.readouterr().out)[1]) > 0
