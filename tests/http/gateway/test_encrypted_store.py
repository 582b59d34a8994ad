"""A gateway whose store is encrypted while it serves, and that finds a damaged value."""

from pathlib import Path

from kvp2p.store.tables.layout import ROWS
from tests.http.gateway.rig import request, rig
from tests.store.encryption.encrypted_stores import change_file, encrypt_all, make_master, stored


async def test_gateway_answers_the_same_before_and_after_the_encryption(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"plain", b"value")
        targets = ("/v1/words/plain", "/v1/words/missing", "/v1/words", "/v1")
        before = [await wire.ask(request("GET", target)) for target in targets]
        master = make_master(short_tmp_path)
        for _ in range(2):
            encrypt_all(r.writer.store, master)
            for _ in range(2):  # the second request uses the cached permission
                after = [await wire.ask(request("GET", target)) for target in targets]
                assert [(reply.status, reply.body) for reply in after] == [
                    (reply.status, reply.body) for reply in before
                ]


async def test_damaged_encrypted_value_is_503_and_other_values_work(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        for key in (b"sound", b"spoilt"):
            r.writer.put(key, b"value")
        store = r.writer.store
        encrypt_all(store, make_master(short_tmp_path))
        ((full_key, row),) = (
            record for record in stored(store, ROWS).items() if b"spoilt" in record[0]
        )
        change_file(store, ROWS, full_key, row[:-1] + bytes([row[-1] ^ 1]))
        for _ in range(2):
            reply = await wire.ask(request("GET", "/v1/words/spoilt"))
            assert (reply.status, reply.code) == (503, "unavailable")
            assert (await wire.ask(request("GET", "/v1/words/sound"))).body == b"value"
