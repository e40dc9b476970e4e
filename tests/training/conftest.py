"""Fixtures of the tests of training."""

import pytest


@pytest.fixture
def begin(tmp_path):
    """Makes sites, which end with the test; the tests beside this one keep their threads."""
    import torch  # most tests of this folder do without it

    from tests.support.training.loops import Site

    sites, threads = [], torch.get_num_threads()

    def begin(text=None, **options):
        sites.append(Site(tmp_path, text, **options))
        return sites[-1]

    yield begin
    for site in sites:
        site.loop.links.close()
    torch.set_num_threads(threads)
