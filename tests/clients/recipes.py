"""Runs the recipes of docs/recipes.md, as they are written. The one for nginx needs a browser, and is in tests/page.

Run it with `make qualify SUITES=recipes`, which puts the programs on the PATH.
"""
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

from tests.harness import ROOT, Cluster


def recipe(name):
    """Returns the block of the page whose first line is a comment with this file name."""
    page = (ROOT / "docs/recipes.md").read_text()
    return re.search(rf"^(?:#|//) {re.escape(name)}\n.*?(?=^```)", page, re.MULTILINE | re.DOTALL)[0]


class Machine:
    """A directory with a recipe and further files. Its programs have an empty home, and so no local cache."""

    def __init__(self, cluster, token, name, files):
        self.home = pathlib.Path(tempfile.mkdtemp(dir=cluster.directory))
        self.env = {**os.environ, "HOME": self.home, "GRADLE_USER_HOME": self.home / ".gradle", "CHECKPOINT_DISABLE": "1"}
        self.env |= {"TOKEN": token, "TF_HTTP_PASSWORD": token}
        files = {name: recipe(name).replace("localhost:3000", f"localhost:{cluster.port}"), **files}
        for path, text in files.items():
            (self.home / path).parent.mkdir(parents=True, exist_ok=True)
            (self.home / path).write_text(text)

    def run(self, *command):
        result = subprocess.run(command, cwd=self.home, env=self.env, capture_output=True, text=True, timeout=300)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


def python_requests(new_machine):
    machine = new_machine("keys.py", {})
    shutil.copy(ROOT / "examples/cat.jpg", machine.home)
    assert machine.run(sys.executable, "keys.py") == "happy\n['A', 'pictures/cat.jpg']\n"
    assert (machine.home / "copy.jpg").read_bytes() == (ROOT / "examples/cat.jpg").read_bytes()


def ccache(new_machine):
    for expected in ["Writes", "Hits"]:
        statistics = new_machine("ccache.sh", {"hello.c": "int main() { return 0; }"}).run("sh", "-e", "ccache.sh")
        assert re.search(rf"{expected}: +[1-9]", statistics.split("Remote storage")[1]), statistics


def gradle(new_machine):
    files = {"build.gradle": "plugins { id 'java' }", "src/main/java/Hello.java": "class Hello {}"}
    for is_cached in [False, True]:
        output = new_machine("settings.gradle", files).run("gradle", "--no-daemon", "--build-cache", "compileJava")
        assert ("FROM-CACHE" in output) == is_cached, output


def terraform(new_machine):
    for expected in ["1 added", "No changes"]:
        machine = new_machine("backend.tf", {"main.tf": 'resource "terraform_data" "cat" { input = "meow" }'})
        machine.run("terraform", "init")
        assert expected in machine.run("terraform", "apply", "-auto-approve", "-no-color")


def langgraph(new_machine):
    for turns in [1, 2]:
        assert new_machine("agent.py", {}).run(sys.executable, "agent.py") == f"{['hello', 'meow'] * turns}\n"


def main():
    with Cluster("admin test-admin-token\n") as cluster:
        cluster.add("server")
        token = cluster.database("create", "files")["token"]
        for test in [python_requests, ccache, gradle, terraform, langgraph]:
            test(lambda name, files: Machine(cluster, token, name, files))
            print(f"{test.__name__}: ok", flush=True)


if __name__ == "__main__":
    main()
