"""The guest port is as open or closed after a restart as it was before."""

import pytest
from starlette.responses import Response

from mesh.daemon.sharing import guest_port


@pytest.fixture
def restart(tmp_path, nursery, monkeypatch):
    """Starts a peer's guest port anew, and returns it with the addresses at which it has listened since."""

    async def started():
        binds = []

        async def serve(app, bind, *, certificate, shutdown, task_status):
            binds.append(bind)
            task_status.started()

        monkeypatch.setattr(guest_port, "serve", serve)
        own = "127.0.0.1:7700"
        port = guest_port.GuestPort(tmp_path, Response(), nursery, listen=own, public=lambda: own, port_mapping=False)
        await port.restore()
        return port, binds

    return started


async def test_guests_keep_their_address_and_certificate_until_the_port_is_closed(restart):
    port, _ = await restart()
    given = await port.open("home.example:8443")
    port, binds = await restart()
    assert binds == ["127.0.0.1:8443"] and await port.open() == given
    await port.close()
    assert (await restart())[1] == []


@pytest.mark.parametrize("stored", [b"", b"\xff", b"[]", b'{"address": 7}', b'{"address": "a:b"}'])
async def test_a_damaged_file_leaves_the_port_closed(restart, tmp_path, caplog, stored):
    (tmp_path / "guests").mkdir()
    (tmp_path / "guests/port.json").write_bytes(stored)
    assert (await restart())[1] == [] and "stays closed" in caplog.text
