"""Reads the cases of wide.txt, and draws their commands from a seed."""

import functools
import hashlib
import itertools
import random
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

Command = list[str]

SIZES = {"S": (3, 8), "M": (85, 115), "L": (10_000, 14_000), "X": (150_000, 200_000)}
# In all keys of a family.
ELEMENTS = 20_000
SCRIPTS = {
    "empty": "return 1",
    "limiter": "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 3600) end return n",
    "unlock": "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "compute": "local t = {} for i = 1, tonumber(ARGV[1]) do t[i] = string.format('%x', i * 7919 % 1000) end "
    "table.sort(t) return #table.concat(t)",
    "codecs": "return #cmsgpack.unpack(cmsgpack.pack(cjson.decode(cjson.encode(redis.call('hgetall', KEYS[1])))))",
    "reader": "local t = {} for i, field in ipairs(ARGV) do t[i] = redis.call('hget', KEYS[1], field) end return t",
    "writer": "for _, field in ipairs(ARGV) do redis.call('hset', KEYS[1], field, ARGV[1] .. math.random(1000)) end "
    "return #ARGV",
}
DIGESTS = {name: hashlib.sha1(source.encode()).hexdigest() for name, source in SCRIPTS.items()}
LIBRARY = "#!lua name=wide\n" + "".join(
    f"redis.register_function('{name.upper()}', function(KEYS, ARGV) {source} end)\n" for name, source in SCRIPTS.items()
)


@dataclass(frozen=True)
class Case:
    """One entry of wide.txt at one size. `before`, `timed`, `after` and `fill` are templates of commands."""

    family: str
    size: str
    modes: tuple[str, ...]
    is_common: bool
    fill: str
    before: str
    timed: str
    after: str

    @property
    def title(self) -> str:
        setting = " ".join([self.family, self.size, *(mode for mode in self.modes if mode in ("lone", "named"))])
        return f"{setting}: ({self.before}) {self.timed}" if self.before else f"{setting}: {self.timed}"

    @property
    def depth(self) -> int:
        """The number of operations in a pipeline."""
        if "lone" in self.modes or "walk" in self.modes:
            return 1
        return 4 if "whole" in self.modes and self.size in "LX" else 64


def read_cases() -> Iterator[Case]:
    family = fill = ""
    for line in Path(__file__).with_name("wide.txt").read_text().splitlines():
        if line[:1].islower():
            family, fill = line.split(": ", 1)
        elif line[:1].isupper():
            head, texts = re.split(" {2,}", line, maxsplit=1)
            sizes, *modes = head.split()
            for size, text in itertools.product(sizes, texts.split(" | ")):
                [(star, *templates)] = re.findall(r"^(\*?)(?:\((.*?)\) )?(.*?)(?: \(([A-Z].*)\))?$", text)
                yield Case(family, size, tuple(modes), bool(star) and size in "SM", fill, *templates)


@dataclass(frozen=True)
class Operation:
    """One use of a template, with the number of its key and of its element."""

    serial: int
    key: int
    element: int

    @property
    def unique(self) -> str:
        return f"{self.serial * 0x9E3779B97F4B % 2**48:012x}"


class Inputs:
    """The keys and elements of one family at one size. Keys come in pairs, which share half of their elements."""

    def __init__(self, seed: int, family: str, size: str) -> None:
        self.random = draw = random.Random(f"{seed} {family} {size}")
        self.size = draw.randint(*SIZES[size])
        self.length = draw.randint(12, 40)
        self.keys = [f"{family}:{draw.randbytes(6).hex()}" for _ in range(2 * max(1, ELEMENTS // self.size // 2))]
        name_length = draw.randint(10, 20)
        self.members = sorted(draw.randbytes(10).hex()[:name_length] for _ in range(self.size * 3 // 2))
        # About one member is in each square kilometer.
        self.places = [[corner + draw.random() * self.size**0.5 / 100 for corner in (9, 45)] for _ in self.members]
        self.positions = draw.sample(range(self.size), self.size)
        self.noise = draw.randbytes(self.size * self.length // 2 + 2**16).hex()
        self.serials = itertools.count(draw.randrange(10**9))
        # What DUMP returns for one of the keys, with a character for each byte.
        self.dump = ""

    def operations(self, count: int) -> list[Operation]:
        """Gives each operation an element of its own. Every round visits the same elements."""
        laps = (divmod(number, len(self.keys)) for number in range(count))
        return [Operation(next(self.serials), key, lap + key) for lap, key in laps]

    def commands(self, template: str, operations: Iterable[Operation]) -> list[Command]:
        words = []
        for operation in operations:
            for count, part in _parse(template):
                chosen = (self.positions[(operation.element + offset) % self.size] for offset in range(count))
                for repeat, index in enumerate(chosen if count else range(self.size)):
                    place = Place(self, operation, repeat, index)
                    words += ["".join(WORDS[piece](place) if piece in WORDS else piece for piece in word) for word in part]
            words.append(";")
        return [list(command) for is_end, command in itertools.groupby(words, lambda word: word == ";") if not is_end]


@dataclass(frozen=True)
class Place:
    """Where a word is drawn: in which repetition of its part, and for which element of the key."""

    inputs: Inputs
    operation: Operation
    repeat: int
    index: int

    @property
    def member(self) -> int:
        return self.operation.key % 2 * (self.inputs.size // 2) + self.index

    def text(self, values: int) -> str:
        start = (self.operation.serial + self.repeat) * 7919 % 2**16
        return self.inputs.noise[start : start + values * self.inputs.length]


WORDS: dict[str, Callable[[Place], str]] = {
    "key": lambda at: at.inputs.keys[at.operation.key],
    "other": lambda at: at.inputs.keys[at.operation.key ^ 1],
    "any": lambda at: at.inputs.keys[(at.operation.key + at.repeat * 31) % len(at.inputs.keys)],
    "new": lambda at: f"new:{at.operation.unique}",
    "fresh": lambda at: f"{at.operation.unique}.{at.repeat}",
    "member": lambda at: at.inputs.members[at.member],
    "prefix": lambda at: at.inputs.members[at.index][:2],
    "score": lambda at: str(at.member * 1.5),
    "lon": lambda at: f"{at.inputs.places[at.member][0]:.6f}",
    "lat": lambda at: f"{at.inputs.places[at.member][1]:.6f}",
    "id": lambda at: f"{1_700_000_000_000 + 7 * at.index}-0",
    "next": lambda at: f"{4_000_000_000_000 + at.operation.serial}-0",
    "index": lambda at: str(at.index),
    "size": lambda at: str(at.inputs.size),
    "last": lambda at: str(at.inputs.size - 1),
    "offset": lambda at: str(at.index * at.inputs.length),
    "end": lambda at: str((at.index + 1) * at.inputs.length - 1),
    "bit": lambda at: str(at.index * at.inputs.length * 8),
    "flag": lambda at: str(at.inputs.random.getrandbits(1)),
    "number": lambda at: str(at.inputs.random.randint(1, at.inputs.size)),
    "seconds": lambda at: str(at.inputs.random.randint(3600, 86400)),
    "value": lambda at: at.text(1),
    "text": lambda at: at.text(at.inputs.size),
    "dump": lambda at: at.inputs.dump,
    "source": lambda _: SCRIPTS["limiter"],
}


@functools.cache
def _parse(template: str) -> list[tuple[int, list[list[str]]]]:
    """Returns each part of a template with its count, which is 0 for all elements, and the pieces of its words."""
    parts = []
    for count, inside, outside in re.findall(r"(\d*)\[(.*?)\]|(;|[^\s;]+)", template):
        words = [_pieces(word) for word in re.findall(r";|[^\s;]+", inside or outside)]
        parts.append((int(count or 0) if inside else 1, words))
    return parts


def _pieces(word: str) -> list[str]:
    return [DIGESTS[word]] if word in DIGESTS else re.split("([a-z]+)", word)
