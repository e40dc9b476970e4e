"""No kind of secret, of any version, is echoed or bundled."""

import pytest

from mesh.cli.frame import secret
from mesh.cli.site.bundle import scrubbed
from mesh.errors import ConfigError


@pytest.mark.parametrize("kind", ["1", "2", "-access1", "-access2", "-key1", "-key12", "-api1"])
def test_a_secret_is_not_taken_for_a_file_name_and_is_redacted(kind, monkeypatch):
    text = f"isthmus{kind}.verysecret"
    with pytest.raises(ConfigError, match="takes a file") as refused:
        secret("--token", text, "MESH_TOKEN")
    assert "verysecret" not in str(refused.value)
    monkeypatch.setenv("MESH_TOKEN", text)
    assert secret("--token", None, "MESH_TOKEN") == text
    assert scrubbed(f'"{text}" in isthmus-key.txt') == '"***" in isthmus-key.txt'
