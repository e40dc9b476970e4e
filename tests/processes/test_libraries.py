"""The settings that Hugging Face's libraries get before their first import."""

import os

from mesh.processes.libraries import set_up_libraries


def test_transformers_downloads_no_kernels_and_the_users_settings_stay(monkeypatch):
    monkeypatch.setattr(os, "environ", {"TRANSFORMERS_VERBOSITY": "debug"})
    set_up_libraries()
    assert (os.environ["USE_HUB_KERNELS"], os.environ["TRANSFORMERS_VERBOSITY"]) == ("0", "debug")
