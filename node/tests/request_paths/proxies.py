"""Runs nginx or HAProxy, with one port for each node, so that the test still chooses the node.

The proxies never repeat a request, keep their connections to the nodes open, and accept bodies that the
nodes refuse.
"""

import asyncio
import os
import shutil
from contextlib import suppress

from client import deadline, require
from cluster import NODES, PROXY, Cluster, address, endpoint

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events { worker_connections 8192; }
http {
    access_log off;
    client_body_temp_path nginx.data; proxy_temp_path nginx.data; fastcgi_temp_path nginx.data;
    uwsgi_temp_path nginx.data; scgi_temp_path nginx.data;
    client_max_body_size 8m;
    proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host;
    proxy_next_upstream off; proxy_max_temp_file_size 0;
"""
# nginx never marks the only server of a group as failed, so the group lists its node twice.
NGINX_NODE = """
    upstream {name} {{ server {node}; server {node}; keepalive 32; }}
    server {{ listen {proxy} backlog=4096; location / {{ proxy_pass http://{name}; }} }}
"""
HAPROXY = """
global
    maxconn 4000
defaults
    mode http
    retries 0
    http-reuse safe
    timeout connect 5s
    timeout client 60s
    timeout server 60s
"""
HAPROXY_NODE = """
listen {name}
    bind {proxy}
    server {name} {node}
"""
# The start of the configuration, its part for each node, its end, and the flags before its file name.
PROXIES = {
    "nginx": (NGINX, NGINX_NODE, "}\n", ["-e", "stderr", "-p", ".", "-c"]),
    "haproxy": (HAPROXY, HAPROXY_NODE, "", ["-db", "-f"]),
}


async def start(cluster: Cluster, name: str) -> None:
    program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    require(program, f"{name} is not installed; run: bash .ci/install-servers {name}")
    head, part, tail, flags = PROXIES[name]
    parts = [part.format(name=it, node=endpoint(it), proxy=endpoint(it, PROXY)) for it in NODES]
    (cluster.directory / f"{name}.conf").write_text("".join([head, *parts, tail]))
    cluster.spawn(name, [program, *flags, f"{name}.conf"])
    async with deadline(30, f"the start of {name}"):
        while True:
            with suppress(ConnectionRefusedError):
                (await asyncio.open_connection(*address(NODES[-1], PROXY)))[1].close()
                return
            await asyncio.sleep(0.05)
