"""The deadlines of the calls from an owner to a host, in seconds. Both ends enforce them."""

#: A load or a download may go this long without progress. A peer that dies is noticed much earlier, and a fetch that
#: gets nothing ends by itself. But a shard may wait for another that is told of the progress.
PREPARE_DEADLINE_S = DOWNLOAD_DEADLINE_S = 6 * 3600.0
#: Opening channels takes a few round trips.
CONNECT_DEADLINE_S = 30.0
#: Comparing the transports of a link takes a second or two. This is the sum of its steps' own deadlines: each end waits
#: for a measurement under way and starts a process (`mesh.daemon.network.measuring`).
MEASURE_DEADLINE_S = 60.0
#: A relay starts a process for its first channel.
RELAY_DEADLINE_S = 20.0
#: An evicted job ends its workers before the call returns.
DISPLACE_DEADLINE_S = 15.0
#: A request waits while a near site lists its prefixes on disk, and while they are copied. It stalls after a minute.
LIST_PREFIXES_DEADLINE_S, COPY_PREFIXES_DEADLINE_S = 2.0, 30.0
