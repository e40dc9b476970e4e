"""Reads the output of processes on a cluster's nodes."""

import subprocess

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


async def output(stream):
    return b"".join([data async for data in stream]).decode()
