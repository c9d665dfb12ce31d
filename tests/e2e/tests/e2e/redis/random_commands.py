"""Sends random commands to Flotilla and to a real Valkey, and compares the replies and the remaining data.

    random_commands.py FLOTILLA REFERENCE FIRST_SEED SEED_COUNT

The servers are given as host:port, and lose their data. The commands come from templates.txt. Each seed
concentrates on one type and one size, and any 18 consecutive seeds cover all combinations.
"""

import random
import re
import sys
from dataclasses import dataclass

import compare

BATCHES = 25
# The number of distinct members. The largest size needs several levels of pages.
SIZES = [4, 30, 600]
TYPES = ["hash", "list", "set", "zset", "stream", "string"]
KEYS = [f"{kind}{n}" for kind in TYPES for n in range(3)] + ["any"]
DAMAGE = ["junk", "0", "-1", "2", "1.5", "(", "nan", "9223372036854775808", "COUNT", "LIMIT"]
FILL = {
    "hash": ["HSET KEY" + " $member $value" * 4],
    "list": ["RPUSH KEY" + " $member" * 4],
    "set": ["SADD KEY" + " $member" * 4],
    "zset": ["ZADD KEY" + " $score $member" * 4, "ZADD names 0 $member"],
    "stream": ["XADD KEY $next $member $value", "XGROUP CREATE KEY $group 0"],
}
DUMP = ["PEXPIRETIME KEY", "GET KEY", "HGETALL KEY | pairs", "LRANGE KEY 0 -1", "SMEMBERS KEY | set"]
DUMP += ["ZRANGE KEY 0 -1 WITHSCORES", "XINFO STREAM KEY FULL COUNT 0"]
# The fields of XINFO that depend on the time or on Valkey's data structures.
VARYING_FIELDS = {b"idle", b"inactive", b"radix-tree-keys", b"radix-tree-nodes"}
UNIX_MS_NOW = range(10**12, 8 * 10**12)


@dataclass
class Command:
    arguments: list
    notes: list

    def __str__(self):
        return " ".join(repr(argument[:24])[2:-1] or '""' for argument in self.arguments)


class Generator(random.Random):
    def __init__(self, seed):
        super().__init__(seed)
        self.size = SIZES[seed // len(TYPES) % len(SIZES)]
        self.last_id = 0

    def member(self):
        n = self.randrange(self.size)
        # Long common prefixes make a tree deep, and a very long member gets its own page.
        long = "p" * (5000 if n % 97 == 0 else 300) + str(n)
        return str(n) if n < 20 else "" if n == 20 else f"\xff{n}" if n % 3 == 0 else long

    def value(self, kind):
        number = self.randrange(self.choice([4, self.size]))
        if kind in TYPES:
            return "any" if self.random() < 0.06 else f"{kind}{self.choice('00112')}"
        self.last_id += kind == "next"
        choices = {
            "key": lambda: KEYS,
            "member": lambda: [self.member()],
            "value": lambda: [self.member(), number],
            "count": lambda: [number],
            "index": lambda: [number, -1 - number],
            "integer": lambda: [number, -number, 200, -(2**62), 2**63 - 1],
            "score": lambda: [number, -number, number / 10] * 5 + ["inf", "-inf", "1e100"],
            "bound": lambda: [self.value("score"), "(" + self.value("score")] * 2 + ["-inf", "+inf"],
            "name": lambda: ["[" + self.member(), "(" + self.member()] * 2 + ["-", "+"],
            "pattern": lambda: ["*", "1*", "*[2-5]"],
            "timeout": lambda: ["0.001"] * 8 + ["-1", "x"],
            "field": lambda: ["u1", "i1", "u8", "i5", "i33", "u63", "i64"],
            "next": lambda: [self.last_id, f"{self.last_id}-*", f"{self.last_id - 1}-1"],
            "id": lambda: [f"{self.randint(0, self.last_id)}{suffix}" for suffix in ("", "-0", "-1")],
            "group": lambda: ["g0", "g0", "g1"],
            "consumer": lambda: ["c", "cc", "d"],
        }
        return str(self.choice(choices[kind]()))

    def command(self, template, damage_rate=0.0):
        text, *notes = template.split(" | ")
        repeat = lambda match: f" {match[1]} " * self.choice([1, 1, 2, 5] if match[2] else [0, 1])
        while "{" in text:
            text = re.sub(r"\{([^{}]*)\}(\+?)", repeat, text)
        words = [self.choice(word.split("|")) for word in text.split()]
        words = [re.sub(r"\$([a-z]+)", lambda match: self.value(match[1]), word) for word in words]
        if "intact" not in notes and self.random() < damage_rate:
            at = self.randint(2, len(words))
            words[at : at + self.randrange(2)] = self.sample(DAMAGE, self.randrange(2))
        return Command([word.encode("latin-1") for word in words], notes)


def canonical(reply, command, depth=0):
    """Returns a reply as nested lists, without what may differ between two correct servers."""
    name, kind = command.arguments[0], reply.raw[:1]
    if "length" in command.notes and kind != b"-":
        return reply.raw[:2] == b"$-", kind, len(reply.items)
    if compare.is_beyond_lua(reply) or (name == b"XINFO" and kind == b":" and int(reply.text) in UNIX_MS_NOW):
        return kind
    if b"Z" in name and re.fullmatch(rb"-?[\d.]{17,}(e.\d+)?", reply.text):
        # Valkey does not always print the shortest form of a score.
        return kind, float(reply.text)
    if not reply.items:
        # Whether Valkey keeps the sign of a zero score depends on the size of the set.
        return kind + b"0" if reply.text in (b"0", b"-0") else reply.raw
    items = [canonical(item, command, depth + 1) for item in reply.items]
    if name == b"XINFO":
        items[1:] = [None if key.text in VARYING_FIELDS else it for key, it in zip(reply.items, items[1:])]
    if name == b"XPENDING" and len(command.arguments) > 3 and depth == 1:
        del items[2]
    notes = command.notes if depth == name.endswith(b"SCAN") else []
    if kind == b"%" or "pairs" in notes:
        items = sorted(zip(items[::2], items[1::2], strict=True), key=repr)
    elif "set" in notes:
        items.sort(key=repr)
    return [kind, *items]


def first_difference(ours, theirs):
    if all(isinstance(it, (list, tuple)) for it in (ours, theirs)) and len(ours) == len(theirs):
        at = next(at for at in range(len(ours)) if ours[at] != theirs[at])
        return f"[{at}]{first_difference(ours[at], theirs[at])}"
    return f"\n    Flotilla:  {str(ours)[:300]}\n    reference: {str(theirs)[:300]}"


def each_in_resp3_eval(connect, commands):
    script = b"redis.setresp(3) " + compare.CALL
    return connect().pipeline([[b"EVAL", script, b"0", *command.arguments] for command in commands])


def batches(seed, protocol, templates):
    """Yields lists of commands, each with the way to send it."""
    generator = Generator(seed)
    on_keys = lambda texts, keys: [generator.command(t.replace("KEY", k)) for t in texts for k in keys]
    focus = TYPES[seed % len(TYPES)]
    yield compare.one_by_one, on_keys(["FLUSHALL", f"SELECT {generator.randrange(2)}"], [""])
    for kind, fill in FILL.items():
        repeats = generator.size // 4 if kind == focus else 1
        yield compare.all_in_multi, on_keys(fill * repeats, [f"{kind}0", f"{kind}1"])
    modes = compare.MODES["data"] + [each_in_resp3_eval] * (protocol == 3)
    for _ in range(BATCHES):
        kinds = generator.choices([focus] * 20 + ["key"] * 2 + TYPES, k=generator.randint(1, 16))
        commands = [generator.command(generator.choice(templates[kind]), 0.1) for kind in kinds]
        yield generator.choice(modes), commands
    for database in range(2):
        yield compare.one_by_one, on_keys([f"SELECT {database}", "DBSIZE", "KEYS * | set"], [""])
        yield compare.all_in_multi, on_keys(DUMP, KEYS + ["names"])


def run(seed, addresses, templates):
    """Returns the first difference, after which the data may differ too, or None."""
    protocol = random.Random(seed).choice([2, 3])
    connections = [compare.Connection(address, protocol) for address in addresses]
    for mode, commands in batches(seed, protocol, templates):
        replies = [list(mode(lambda: connection, commands)) for connection in connections]
        for command, *pair in zip(commands, *replies, strict=True):
            ours, theirs = (canonical(reply, command) for reply in pair)
            if ours != theirs:
                difference = first_difference(ours, theirs)
                return f"seed {seed}, RESP{protocol}, {mode.__name__}: {command}: {difference}"
    return None


def main(flotilla, reference, first_seed, seed_count):
    # Valkey notices timeouts at this frequency, and SORT ALPHA follows its locale.
    settings = b"CONFIG SET hz 500 locale-collate C".split()
    assert compare.Connection(reference, 2).call(*settings).text == b"OK"
    templates = compare.parse_templates()
    seeds = range(int(first_seed), int(first_seed) + int(seed_count))
    problems = 0
    for seed in seeds:
        if problem := run(seed, (flotilla, reference), templates):
            print(problem, flush=True)
            problems += 1
    print(f"{len(seeds)} seeds: {problems} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
