"""A run of the tests reuses only whole entries of the earlier runs' subprocesses."""

from jax._src.compilation_cache import compress_executable

from tests.support.compilation_cache import remove_partial_entries


def test_partial_entries_are_removed(tmp_path):
    entry = compress_executable(bytes(range(256)))
    for size in range(len(entry) + 1):
        (tmp_path / f"{size}-cache").write_bytes(entry[:size])
    remove_partial_entries(tmp_path)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [entry]
