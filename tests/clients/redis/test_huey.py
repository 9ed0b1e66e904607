"""huey: task locks in the fields of a hash."""

from __future__ import annotations

import pytest
from huey import RedisHuey
from huey.exceptions import TaskLockedException

from conftest import HOST, PORT


def test_task_lock_is_exclusive(name: str) -> None:
    huey = RedisHuey(name, host=HOST, port=PORT)
    with huey.lock_task("import"):
        assert huey.is_locked("import")
        with pytest.raises(TaskLockedException), huey.lock_task("import"):
            pytest.fail("entered without the lock")
        with huey.lock_task("export"):
            pass
    assert not huey.is_locked("import")
    with huey.lock_task("import"):
        pass
