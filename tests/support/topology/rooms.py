"""Meshes of named machines that all have the same link to each other."""

from dataclasses import replace
from itertools import combinations

from topology.files.cluster import read_cluster


def room(rtt="0.5 ms", bandwidth="2.5 Gbit/s", reserve=0.0, **machines):
    sites = [{"name": name, "devices": devices} for name, devices in machines.items()]
    links = [{"from": a, "to": b, "rtt": rtt, "bandwidth": bandwidth} for a, b in combinations(machines, 2)]
    snapshot = read_cluster({"sites": sites, "links": links})[0]
    sites = (
        replace(site, devices=tuple(replace(each, reserve=reserve) for each in site.devices)) for site in snapshot.sites
    )
    return replace(snapshot, sites=tuple(sites))
