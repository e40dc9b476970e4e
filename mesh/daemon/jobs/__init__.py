"""What the owner of a job and its hosts share: ids, rights, deadlines, and the calls between them.

Three rule files are here: `rights` says who may use a job, `memory` who may evict whom, and `sleepers` which sites are
woken for it. `peers` is the interface through which an owner calls its hosts, and `published` is a job in gossip.
"""
