"""Builds the images from their Dockerfiles with Buildah, into archives in target/containers.

The base images are made with mmdebstrap. The binary under test, and the Node.js clients that the other suites use, take the place of the
first stages.
"""

import shutil
import tempfile
from pathlib import Path

from tests.harness import BINARY, ROOT, run

DIRECTORY = ROOT / "target/containers"
BUILDAH = ["unshare", "--mount", "buildah", "--root", DIRECTORY / "storage"]
# The tag `next` is the same program in another image, and `released` is the last release.
NAMES = ["catstore:latest", "catstore:next", "catstore:released", "shop:latest", "pause:latest"]
ARCHIVES = {name: DIRECTORY / f"{name.replace(':', '-')}.tar" for name in NAMES}


def release():
    """Returns the directory with the sources and the binary of the last release."""
    return Path(run(ROOT / "scripts/build-release", timeout=3600).strip())


def build(name, context, *options):
    run(*BUILDAH, "build", "--isolation=chroot", "--format=docker", "--layers", "--pull-never", f"--tag={name}", *options, context, timeout=900)
    if name in ARCHIVES:
        ARCHIVES[name].unlink(missing_ok=True)
        run(*BUILDAH, "push", name, f"docker-archive:{ARCHIVES[name]}:{name}")


def build_base(name, packages, context):
    if f"localhost/{name}" in run(*BUILDAH, "images"):
        return
    root = context / name
    run("unshare", "--mount", "mmdebstrap", "--variant=apt", f"--include={packages}", "bookworm", root, timeout=900)
    (context / "Dockerfile").write_text(f"FROM scratch\nCOPY {name} /\nENV PATH=/usr/local/bin:/usr/sbin:/usr/bin\n")
    build(name, context)
    shutil.rmtree(root)


def build_all():
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=DIRECTORY) as name:
        stage = Path(name)
        build_base("base-debian", "ca-certificates", stage)
        build_base("base-node", "nodejs", stage)

        run("install", "-D", "-m644", ROOT / "LICENSE", stage / "out/doc/LICENSE")
        for name, sources, binary in [("catstore:released", release(), release() / "catstore"), ("catstore:latest", ROOT, BINARY)]:
            run("install", "-D", "--strip", binary, stage / "out/catstore")
            build(name, sources, f"--build-context=builder={stage}", "--build-arg=RUNTIME_IMAGE=base-debian")
        (stage / "Dockerfile").write_text("FROM catstore:latest\nLABEL release=next\n")
        build("catstore:next", stage)

        shutil.copytree(ROOT / "target/clients/node/node_modules", stage / "app/node_modules", symlinks=True)
        build("shop:latest", ROOT / "examples/compose-app", f"--build-context=dependencies={stage}", "--build-arg=NODE_IMAGE=base-node")

        shutil.copy(shutil.which("catatonit"), stage)
        (stage / "Dockerfile").write_text('FROM scratch\nCOPY catatonit /\nENTRYPOINT ["/catatonit", "-P"]\n')
        build("pause:latest", stage)
    run(*BUILDAH, "rmi", "--prune")
