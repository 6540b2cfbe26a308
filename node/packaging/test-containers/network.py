"""The containers' network: a bridge in the test's namespace, and a DNS server without an upstream."""

import signal
import threading
from pathlib import Path

from process import run, spawn

GATEWAY = "10.74.0.1"


class Network:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._created = 0
        # Each free address, with the name of its last user.
        self._free: dict[str, str] = {}
        # The number of containers that got an address of another container.
        self.swaps = 0
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "pods")
        search = "understudy.svc.cluster.local svc.cluster.local cluster.local"
        Path("resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n")
        # systemd links this file into /run, which is empty now.
        system_file = Path("/etc/resolv.conf").resolve()
        if system_file.is_relative_to("/run"):
            system_file.parent.mkdir(parents=True, exist_ok=True)
            system_file.touch()
        run("mount", "--bind", "resolv.conf", system_file)
        self._hosts = Path("hosts").resolve()
        self._hosts.touch()
        flags = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]
        self._dns = spawn("dns", "dnsmasq", *flags, f"--addn-hosts={self._hosts}")

    def publish(self, records: list[tuple[str, str]]) -> None:
        """Replaces all DNS records, given as pairs of address and name."""
        text = "".join(f"{address} {name}\n" for address, name in sorted(records))
        if text != self._hosts.read_text():
            self._hosts.write_text(text)
            self._dns.send_signal(signal.SIGHUP)

    def acquire(self, name: str) -> str:
        """Returns an address, which also names its network namespace. Prefers another container's address."""
        with self._lock:
            for address, last_user in reversed(self._free.items()):
                if last_user != name:
                    del self._free[address]
                    self.swaps += 1
                    return address
            self._created += 1
            address, link = f"10.74.0.{self._created + 1}", f"pod{self._created}"
        run("ip", "netns", "add", address)
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", address)
        run("ip", "link", "set", link, "master", "pods", "up")
        script = f"link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0\n"
        run("ip", "-netns", address, "-batch", "-", stdin=script)
        return address

    def release(self, address: str, name: str) -> None:
        with self._lock:
            self._free[address] = name
