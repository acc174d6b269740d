"""Both clients, against a cluster with certificates and tokens."""

import asyncio
from pathlib import Path

import pytest

import halfmoon as hm
from conftest import APPS, Cluster, halfmoon

NODES = ["storage-1", "storage-2", "storage-3", "sequencer-10", "sequencer-11", "engine-21"]


def test_a_client_checks_the_certificate_and_sends_its_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def succeed(*arguments: object) -> str:
        done = halfmoon(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    pki, keys, tokens = tmp_path / "pki", tmp_path / "keys", tmp_path / "tokens"
    succeed("cert", "new", pki, "--cluster=prod")
    succeed("cert", "issue", pki, *NODES, "--host=127.0.0.1", f"--out={keys}")
    token = succeed("token", "add", "ada", "--rights=admin", f"--tokens={tokens}").strip()
    ca = keys / "ca.pem"

    async def call_async(server: str, ca: Path | None) -> list[object]:
        async with hm.AsyncClient(server, token=token, ca=ca) as client:
            return [await client.call("divide", by) for by in (2, 4)]

    with Cluster(tmp_path / "data", "--engines=1", f"--tls-dir={keys}", f"--tokens={tokens}") as cluster:
        [server] = cluster.engines
        assert server.startswith("https://")
        succeed("deploy", APPS / "workers.py", f"--server={server}", f"--ca={ca}", f"--token={token}")

        # The second call uses the connection of the first.
        with hm.Client(server, token=token, ca=ca) as client:
            assert [client.call("divide", by) for by in (2, 4)] == [0.5, 0.25]
        assert asyncio.run(call_async(server, ca)) == [0.5, 0.25]

        # With an authority, an address without a scheme means HTTPS.
        bare = server.removeprefix("https://")
        assert hm.Client(bare, token=token, ca=ca).call("divide", 2) == 0.5
        assert succeed("invoke", "divide", 2, f"--server={bare}", f"--ca={ca}", f"--token={token}") == "0.5\n"

        with pytest.raises(hm.ApiError, match="401"):
            hm.Client(server, token="wrong", ca=ca).call("divide", 2)
        with pytest.raises(hm.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            hm.Client(server, token=token, retry_for=3600).call("divide", 2)
        with pytest.raises(hm.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            asyncio.run(call_async(server, None))

        # The client reads the settings of the command. A variable goes before the file.
        (tmp_path / "token").write_text(token + "\r\n", "utf-16")
        settings = tmp_path / "settings.toml"
        settings.write_text(f'server = ["{server}"]\ntoken = "@token"\ntls_dir = "keys"')
        monkeypatch.setenv("HALFMOON_CONFIG", str(settings))
        assert hm.Client().call("divide", 2) == 0.5

        settings.write_text(f'server = "{server}"\ntoken = "wrong"\nca = "absent.pem"')
        monkeypatch.setenv("HALFMOON_TOKEN", f"@{tmp_path}/token")
        monkeypatch.setenv("HALFMOON_CA", str(ca))
        assert hm.Client().call("divide", 2) == 0.5
