"""Spoilt documents of members and of the authority: refused in the declared way. Strangers' are in
`test_strangers_fuzz.py`; `ISTHMUS_FUZZ` sets how many there are of each.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mesh.errors import IdentityError
from mesh.identity.certificate import check_csr, make_csr
from mesh.identity.invitation import Invitation, read_grant
from mesh.identity.keys import open_sealed
from mesh.identity.sealing.gossip_keys import Keyring
from mesh.identity.users.access import Access
from mesh.identity.users.tokens import read_token
from tests.support.fuzzing import refuses, rounds

relaxed = settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


@pytest.fixture
def readers(cluster):
    """Name -> (a reader of bytes, good bytes)."""
    oslo, lima, authority, now = cluster.oslo, cluster.join("lima"), cluster.authority, cluster.now
    request = Invitation.parse(authority.invite(now, ["127.0.0.1:7700"])).request(make_csr(lima.key, "lima"))
    handover = oslo.handover(lima.certificate.der, now)
    return {
        "directory": (lambda data: oslo.directory.learn(data, now), lima.certificate.der),
        "directory file": (
            lambda data: oslo.directory.load(data, now),
            lima.directory.to_bytes() + oslo.certificate.der,
        ),
        "request": (check_csr, make_csr(lima.key, "lima")),
        "grant": (read_grant, authority.redeem(request, now)),
        "token": (lambda data: read_token(data, oslo.anchor), authority.create_token("ada", "submit", now).token),
        "document": (oslo.take_document, oslo.document_bytes),
        "keyring": (lambda data: Keyring.check(data, oslo.anchor.cluster_id, None), oslo.keyring.to_bytes()),
        "handover": (lambda data: lima.take(data, now), handover),
        "sealed": (lambda data: open_sealed(lima.key, "ring", data), handover[-200:]),
    }


@pytest.mark.filterwarnings("ignore")
def test_every_reader_refuses_spoilt_bytes_with_one_class_of_errors(readers):
    for read, good in readers.values():

        def decode(data, read=read):
            read(data)  # what is still good may be believed: members say it

        refuses(decode, [good], IdentityError, rounds(300))


@relaxed
@given(data=st.binary(max_size=1200))
def test_every_reader_refuses_any_bytes(readers, data):
    for read, _ in readers.values():
        with pytest.raises(IdentityError):
            read(data)


@relaxed
@given(text=st.text(max_size=400))
def test_every_text_is_a_token_or_refused(cluster, text):
    for prefix in ("", "isthmus1.", "isthmus-access2."):
        for read in (Invitation.parse, Access.parse):
            with pytest.raises(IdentityError):
                read(prefix + text)
