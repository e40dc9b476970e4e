"""What is signed has one layout, which never grows."""

import pytest

from mesh.common.codec import decode, encode
from mesh.identity.document import ClusterDocument
from mesh.identity.errors import Damaged
from mesh.identity.keys import sign


@pytest.mark.parametrize("ending", [[1], [1, "oslo", 0], [1, "oslo\n"], [True, "oslo"], [1.0, "oslo"], [None, None]])
def test_a_signed_document_with_other_items_than_its_layouts_is_refused(cluster, ending):
    def check(last):
        body = encode(decode(decode(cluster.authority.document_bytes)[0])[:8] + last)
        signature = sign(cluster.authority.key, "cluster document 1", body)
        return ClusterDocument.check(encode([body, signature]), cluster.authority.anchor)

    assert check([1, "oslo"]).issuer == "oslo"
    with pytest.raises(Damaged, match="not readable"):
        check(ending)
