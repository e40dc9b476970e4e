"""The page's real files and headers in front of a mesh that a test makes up: any names, any answers, no daemon."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

from mesh.daemon.dashboard.files import StaticFiles
from mesh.names.listing import listing

GIB = 1 << 30
LOCATIONS = ((50, 9), (51.5, 0), (39, -77.5))


class ScriptedPeer(ThreadingHTTPServer):
    """Three `sites` with a job of `model` that is ready, one that loads, and one that has failed.

    `answer` is the deltas of the next chat, and `chats` the bodies that came. An answer ends once `may_end` is set.
    """

    daemon_threads = True
    vision_elements = forecasts = 0

    def __init__(self, sites=("frankfurt", "london", "virginia"), model="Qwen/Qwen3-32B"):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.sites, self.model, self.files = sites, model, StaticFiles()._files
        self.answer, self.chats, self.may_end = [{"content": "Hello."}], [], threading.Event()
        self.may_end.set()
        self.stream, self.changed, self.closed = [], threading.Condition(), False
        self.jobs = [
            self.job("a1b2c3d4e5f6", model, "ready"),
            self.job("b1b2c3d4e5f6", f"{model}-Base", "loading", **self.loading(0)),
            self.job("c1b2c3d4e5f6", f"{model}-Old", "failed", error=f"no plan is left after the loss of {sites[2]}"),
        ]
        device = {
            "name": "gpu0",
            "processor": model,
            "memory_bytes": 48 * GIB,
            "free_bytes": 11 * GIB,
            "flops": {"bfloat16": 1.6e14},
        }
        link = {"reachable": True, "jitter_ms": 1.2, "loss": 0, "bandwidth": 1.1e8, "transport": "tcp", "age_s": 1}
        link |= {"path": "punched", "why": "both are behind routers", "advice": f"forward a port at {sites[1]}"}
        rtts = {(0, 1): 13.0, (0, 2): 88.0, (1, 2): 75.0}
        request = {"ended_at": 1.8e9, "ended": "stop", "prompt_tokens": 31, "tokens": 120, "first_token_s": 0.6}
        request |= {"decode_tokens_per_s": 7.2, "total_s": 17.1, "longest_gap_s": 0.4, "gap_after_s": 6, "turns": 120}
        request |= {"compute_s": 7, "network_s": 0, "waiting_s": 10, "queued_s": 0, "pauses": [], **self.timings(0)}
        for topic, document in {
            "here": {"site": sites[0], "state": "serving", "address": "127.0.0.1:7700", "cluster": f"lab.{'5e' * 16}"},
            "members": dict.fromkeys(sites, "alive"),
            "sites": {
                site: {"region": site, "location": location, "devices": [{**device, "bandwidth": 9e11}]}
                for site, location in zip(sites, LOCATIONS, strict=True)
            },
            "links": [{"from": sites[a], "to": sites[b], "rtt_ms": rtt, **link} for (a, b), rtt in rtts.items()],
            "jobs": self.jobs,
            "requests": {"a1b2c3d4e5f6": [request]},
            "events": [{"at": 1.8e9, "who": who, "text": f"waits for {sites[1]}"} for who in (sites[2], model)],
        }.items():
            self.publish(topic, document)
        self.count(0, 0)
        self.count(1, 7)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()
        return self

    def __exit__(self, *error):
        self.may_end.set()
        with self.changed:
            self.closed = True
            self.changed.notify_all()
        self.shutdown()
        self.server_close()

    def publish(self, topic, document):
        with self.changed:
            self.stream.append(f"event: {topic}\ndata: {json.dumps(document)}\n\n")
            self.changed.notify_all()

    def count(self, at_s, tokens, running=1):
        """Publish the ready job's count of tokens."""
        figures = {"tokens": tokens, "running": running, "waiting": 0, "cache": 0.1}
        self.publish("serving", {"at": at_s, "jobs": {"a1b2c3d4e5f6": figures}})

    def job(self, job, model, state, **more):
        held = {f"{site}/gpu0": GIB for site in self.sites}
        found = {"job": job, "model": model, "names": [], "state": state, "owner": self.sites[0], "epoch": 1}
        return {**found, "user": f"local@{self.sites[0]}", "held": held, "error": "", **more}

    def loading(self, received_bytes):
        steps = ((self.sites[0], "loading", 15 * GIB), (self.sites[1], "receiving", 4 * GIB + received_bytes))
        progress = [{"site": a, "step": b, "done_bytes": done, "total_bytes": 20 * GIB} for a, b, done in steps]
        return {"loaded_bytes": 19 * GIB, "total_bytes": 60 * GIB, "progress": progress}

    def plan(self):
        stages = [
            {"start": start, "end": end, "shards": [{"site": site, "device": "gpu0", "memory_bytes": GIB}]}
            for site, (start, end) in zip(self.sites, ((0, 30), (30, 62), (62, 64)), strict=True)
        ]
        layout = " -> ".join(f"{site}/gpu0" for site in self.sites)
        other = {"layout": layout, "counts": [22, 21, 21], "token_ms": 150, "tokens_per_s": 21, "costs": "7% slower"}
        found = {"stages": stages, "replicas": [], "ring": self.sites, "why": [layout], "alternatives": [other]}
        found["model"] = {"vision_elements": self.vision_elements}
        return {**found, "context": 8192, "predicted": {"tokens_per_s": 7.1, "first_token_ms": 600}}

    def timings(self, index):
        """The pass of the answer's token with this index: the first stage takes 20 ms and one more for each."""
        names = [f"{site}/gpu0" for site in self.sites]
        computed = zip(names, (0.02 + index / 1000, 0.025, 0.004), strict=True)
        hops = zip(names, (*names[1:], names[0]), (0.007, 0.038, 0.044), strict=True)
        return {
            "stages": [{"device": name, "waiting_s": 0, "compute_s": s, "network_s": 0} for name, s in computed],
            "links": [{"from": source, "to": target, "seconds": seconds} for source, target, seconds in hops],
        }

    def loss(self, lost):
        """The forecast for these sites, whose reason tells how many were asked for so far."""
        self.forecasts += 1
        job = {"job": self.jobs[0]["job"], "ring_after": None, "tokens_per_s": [7.1, 0]}
        why = f"forecast {self.forecasts} without {' and '.join(lost)}"
        return {"lost": lost, "jobs": [{**job, "why": why}], "tokens_per_s": job["tokens_per_s"]}

    def models(self):
        model = {"name": f"{self.model}-Held", "total_bytes": 9 * GIB}
        held = [{"site": site, "models": [{**model, "whole": site == self.sites[0]}]} for site in self.sites]
        return {**listing((), {"sites": held}, 33 * GIB), "to_plan": [], "may_start": True}


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *message):
        pass

    def reply(self, headers, content=b""):
        self.send_response(200)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def document(self, found):
        self.reply({"content-type": "application/json"}, json.dumps(found).encode())

    def handle(self):
        try:
            super().handle()
        except ConnectionError:  # the tab was closed or reloaded
            return

    def do_GET(self):
        peer, name = self.server, self.path.removeprefix("/page/")
        if name == "live":
            self.follow()
        elif name == "models":
            self.document(peer.models())
        elif name.startswith("losses?"):
            self.document([peer.loss(parse_qs(name.partition("?")[2]).get("lose", [peer.sites[1]]))])
        elif name == "site":
            self.document({"may_pause": True, "may_invite": False, "issuer": peer.sites[0]})
        elif name == "usage":
            used = {"user": "<b>sam</b>", "requests": 2, "prompt_tokens": 30, "completion_tokens": 400}
            given = {"site": peer.sites[0], "held_s": 9000, "active_s": 0, "cost": 1.5}
            rows = {"users": used, "sites": given, "costs": {"cost": 1.5, "per_million_tokens": 3750}}
            self.document({key: [{"day": "2026-01-02", **row}] for key, row in rows.items()})
        elif name.startswith("jobs/"):
            left_out = [{"what": peer.sites[1], "constraint": "sites", "why": "it is not among them"}]
            self.document({"plan": peer.plan(), "left_out": left_out})
        else:
            content, headers = peer.files["index.html" if name == "/" else name]
            self.reply(headers, content)

    def follow(self):
        peer, sent = self.server, 0
        self.reply({"content-type": "text/event-stream"})
        while not peer.closed:
            with peer.changed:
                peer.changed.wait_for(lambda sent=sent: len(peer.stream) > sent or peer.closed, 1)
                new, sent = peer.stream[sent:], len(peer.stream)
            self.wfile.write(("".join(new) or ": as before\n\n").encode())

    def do_POST(self):
        peer, body = self.server, json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/page/plans":
            self.document(peer.plan())
            return
        peer.chats.append(body)
        may_end = peer.may_end  # a test may give the next answer another
        self.reply({"content-type": "text/event-stream"})
        for index, delta in enumerate(peer.answer):
            self.event(delta if "error" in delta else {"choices": [{"delta": delta, "timings": peer.timings(index)}]})
        may_end.wait(60)
        self.event({"choices": [{"delta": {}, "finish_reason": "stop", "timings": peer.timings(1000)}]})
        self.wfile.write(b"data: [DONE]\n\n")

    def event(self, document):
        self.wfile.write(f"data: {json.dumps(document)}\n\n".encode())
