"""Every path argument of the SDK takes `str` and `os.PathLike`."""

from pathlib import PurePath

import pytest

from dsd_client import Client


class BarePath:
    def __init__(self, path):
        self._path = path

    def __fspath__(self):
        return str(self._path)


@pytest.mark.parametrize("kind", [str, PurePath, BarePath])
async def test_model_drafter_and_data_dir_accept_strings_and_path_like_objects(kind, one_stage, target, drafter, tmp_path):
    client = Client(one_stage.addresses, kind(target.directory), kind(drafter.directory), data_dir=kind(tmp_path / "data"))
    async with client:
        result = await client.generate([5, 6, 7], max_new_tokens=4)
    target.greedy([5, 6, 7], 4).assert_same(result.token_ids)
    assert (tmp_path / "data" / "identity.key").exists()
