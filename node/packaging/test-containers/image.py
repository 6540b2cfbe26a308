"""Builds the image with buildah, and runs its containers with bubblewrap."""

import json
import os
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from process import run

PACKAGING = Path(__file__).resolve().parent.parent
TAG = "understudy:0.4"


@dataclass
class Container:
    name: str
    address: str
    args: list[str]
    env: dict[str, str]
    # The source, the target, and whether the mount is read-only.
    mounts: list[tuple[Path, str, bool]]
    # "uid:gid", or empty for the image's user.
    user: str = ""


class Image:
    def __init__(self, binary: Path, flags: dict[str, list[str]]) -> None:
        """`flags` are appended to the arguments of containers, by their first argument."""
        self._flags = flags
        source = PACKAGING / "container"
        run("bash", source / "rootfs.sh", binary, "rootfs")
        here = Path.cwd()
        buildah = ["buildah", f"--root={here}/images", f"--runroot={here}/images-run", "--storage-driver=vfs"]
        options = ["--isolation=chroot", "--pull-never", f"--build-context=rootfs={here}/rootfs"]
        run(*buildah, "build", *options, "--tag", TAG, source)
        self._config = json.loads(run(*buildah, "inspect", "--type=image", TAG))["OCIv1"]["config"]
        container = run(*buildah, "from", "--pull-never", TAG).strip()
        # Only root can enter buildah's storage.
        self.root = here / "root"
        Path(run(*buildah, "mount", container).strip()).rename(self.root)
        run("rm", "-rf", "images", "rootfs")
        for mount_point in ["proc", "dev", "tls"]:
            (self.root / mount_point).mkdir(exist_ok=True)
        run("cp", "resolv.conf", self.root / "etc")

    def command(self, container: Container) -> list[str]:
        """Returns the command that runs the entry point as process 1, with a read-only root."""
        uid, gid = (container.user or self._config["User"]).split(":")
        command = ["nsenter", f"--net=/run/netns/{container.address}", f"--setuid={uid}", f"--setgid={gid}"]
        command += ["bwrap", "--unshare-pid", "--as-pid-1", "--unshare-uts", "--hostname", container.name]
        command += ["--ro-bind", str(self.root), "/", "--proc", "/proc", "--dev", "/dev", "--clearenv"]
        for source, target, read_only in container.mounts:
            command += ["--ro-bind" if read_only else "--bind", str(source.resolve()), target]
        for name, value in container.env.items():
            command += ["--setenv", name, value]
        return [
            *command,
            *self._config["Entrypoint"],
            *container.args,
            *self._flags.get(container.args[0], []),
        ]


def stop(sandbox: subprocess.Popen[bytes], how: signal.Signals, grace_s: float) -> int:
    """Signals the container's first process, which is bubblewrap's child, and returns its exit status."""
    if sandbox.poll() is None:
        for child in run("pgrep", "--parent", str(sandbox.pid)).split():
            with suppress(ProcessLookupError):
                os.kill(int(child), how)
    return sandbox.wait(grace_s)
