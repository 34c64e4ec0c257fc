"""Types the commands of docs/containers.md in a terminal, one section at a time."""

import os
import pty
import re
import select
import subprocess
import time

from tests.harness import ROOT, WAIT_TIMEOUT

COMMAND = r"(?m)^\$ (.*<<END\n(?:.*\n)*?END|(?:.*\\\n)*.*)\n"
# The flush in the page's examples.
EXAMPLE_FLUSH = "1a2db05cade10041"


class Page:
    """The sections from the heading `first` on, up to the heading `end`. The commands run in `directory`."""

    def __init__(self, first, end, directory):
        self.directory, self.replacements, self.pending = directory, {}, {}
        sections = {text.splitlines()[0]: text for text in re.split(r"(?m)^#+ ", (ROOT / "docs/containers.md").read_text())[1:]}
        headings = list(sections)
        for heading in headings[headings.index(first) : headings.index(end) if end else None]:
            self.pending[heading] = re.findall(COMMAND, sections[heading])
        for name in ["compose.yaml", "examples", "packaging"]:
            subprocess.run(["cp", "-r", ROOT / name, directory], check=True)

    def type(self, heading, count=None):
        """Types the next `count` commands of a section, or all of them, and returns their output."""
        print(f"\n## {heading}")
        commands = self.pending[heading][:count]
        del self.pending[heading][:count]
        return "".join(self.shell(command) for command in commands)

    def shell(self, command, succeeds=True):
        """Types one command, answers its question with yes, and returns its output."""
        for example, actual in self.replacements.items():
            command = command.replace(example, actual)
        print(f"$ {command}", flush=True)
        if command.startswith("cd "):
            self.directory = (self.directory / command[3:]).resolve()
            return ""
        terminal, device = pty.openpty()
        streams = {"stdin": device, "stdout": device, "stderr": device}
        process = subprocess.Popen(["bash", "-c", command], cwd=self.directory, start_new_session=True, **streams)
        os.close(device)
        screen, deadline = b"", time.monotonic() + 2 * WAIT_TIMEOUT
        while select.select([terminal], [], [], max(0, deadline - time.monotonic()))[0]:
            try:
                screen += os.read(terminal, 65536)
            except OSError:
                break
            if screen.endswith(b"[y/N] "):
                os.write(terminal, b"y\n")
        output = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]|\r", "", screen.decode(errors="replace"))
        print(*(f"    {line}\n" for line in output.splitlines()), sep="", end="", flush=True)
        assert (process.wait(5) == 0) == succeeds, f"`{command}` has exited with status {process.returncode}"
        os.close(terminal)

        if flush := re.search(r"to revert it: catstore undo --flush (\w+)", output):
            self.replacements[EXAMPLE_FLUSH] = flush[1]
        assert "systemctl" not in output, "that advice does not fit a container"
        return output

    def check_all_typed(self):
        assert not any(self.pending.values()), f"not typed: {self.pending}"
