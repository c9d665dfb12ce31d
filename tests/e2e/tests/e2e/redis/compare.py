"""Sends the commands of a script to Flotilla and to a real Redis or Valkey, and compares the replies.

    compare.py SCRIPT WIKI_PAGE FLOTILLA REFERENCE CLUSTER_REFERENCE

The last three arguments are host:port. The third is a new server in cluster mode. All three lose their data.
The top of commands.txt describes the script's format.
"""

import codecs
import re
import socket
import sys
from dataclasses import dataclass
from pathlib import Path

TIMEOUT_SECONDS = 120
CALL = b"return redis.pcall(unpack(ARGV))"
# ARGV holds the commands, each preceded by its number of arguments.
CALL_ALL = b"""
local replies, at = {}, 1
while at <= #ARGV do
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, at + ARGV[at]))
    at = at + ARGV[at] + 1
end
return replies"""


@dataclass
class Reply:
    raw: bytes
    items: list = ()
    text: bytes = b""


CLOSED = Reply(b"(closed)")


class Connection:
    def __init__(self, address, protocol):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), TIMEOUT_SECONDS)
        self.input = self.socket.makefile("rb")
        if protocol == 3:
            assert self.call(b"HELLO", b"3").raw.startswith(b"%")

    def read(self):
        try:
            line = self.input.readline()
        except ConnectionResetError:
            return CLOSED
        if not line:
            return CLOSED
        kind, text = line[:1], line[1:-2]
        if kind in b"$=" and text != b"-1":
            body = self.input.read(int(text) + 2)
            return Reply(line + body, text=body[:-2])
        if kind in b"*~%>" and text != b"-1":
            items = [self.read() for _ in range(int(text) * (2 if kind == b"%" else 1))]
            return Reply(line + b"".join(item.raw for item in items), items)
        return Reply(line, text=text)

    def pipeline(self, commands):
        bulk = lambda argument: b"$%d\r\n%s\r\n" % (len(argument), argument)
        self.socket.sendall(b"".join(b"*%d\r\n" % len(c) + b"".join(map(bulk, c)) for c in commands))
        return [self.read() for _ in commands]

    def call(self, *arguments):
        return self.pipeline([arguments])[0]


def parse_arguments(text):
    for word in re.findall(r'"(?:[^"\\]|\\.)*"|\S+', text):
        if word.startswith('"'):
            yield codecs.escape_decode(word[1:-1])[0]
        elif match := re.fullmatch(r"<(.)\*(\d+)>", word):
            yield match[1].encode() * int(match[2])
        elif match := re.fullmatch(r"<(\w+)\.\.(\d+)>", word):
            yield from (f"{match[1]}{n}".encode() for n in range(int(match[2])))
        else:
            yield word.encode()


class Line:
    def __init__(self, number, text):
        self.number = number
        self.command, *notes = text.split(" | ")
        self.notes = dict((note.split(" ", 1) + [""])[:2] for note in notes)
        assert self.notes.keys() <= {"like", "differs", "since", "until", "sorted", "iterate", "other"}, text
        self.arguments = list(parse_arguments(self.command))
        self.difference, _, self.expected = self.notes.get("differs", "").partition(" ")

    def applies_to(self, version):
        since, until = self.notes.get("since", "0"), self.notes.get("until", "999")
        return parse_version(since) <= version <= parse_version(until)


def parse_version(text):
    return tuple(map(int, text.split(".")[:2]))


def parse_script(path):
    """Returns the lines of each kind of section. The sections of one kind share their keys."""
    sections = {}
    with open(path, encoding="utf-8") as file:
        for number, text in enumerate(map(str.strip, file), 1):
            if match := re.match(r"\[(data|session|cluster|bytes)\] ", text):
                sections.setdefault(match[1], []).append(lines := [])
            elif text and not text.startswith("#"):
                lines.append(Line(number, text))
    return sections


def parse_templates():
    """Returns the templates of random_commands.py by section."""
    sections = {}
    for text in Path(__file__).with_name("templates.txt").read_text(encoding="utf-8").splitlines():
        if text.startswith("["):
            templates = sections[text.strip("[]")] = []
        elif text and not text.startswith("#"):
            templates.append(text)
    return sections


def one_by_one(connect, lines):
    connections = {False: connect(), True: connect()}
    for line in lines:
        connection = connections["other" in line.notes]
        reply = connection.call(*line.arguments)
        if "iterate" in line.notes:
            keys = list(reply.items[1].items)
            while reply.items[0].text != b"0":
                reply = connection.call(b"SCAN", reply.items[0].text, *line.arguments[2:])
                keys += reply.items[1].items
            reply = Reply(b"".join(sorted({key.raw for key in keys})))
        elif "sorted" in line.notes and reply.items:
            reply = Reply(reply.raw[:1] + b"".join(sorted(item.raw for item in reply.items)))
        yield reply


def in_one_pipeline(connect, lines):
    return connect().pipeline([line.arguments for line in lines])


def transaction(connection, lines):
    *queued, result = connection.pipeline([[b"MULTI"], *(line.arguments for line in lines), [b"EXEC"]])
    is_queued = [reply.raw for reply in queued] == [b"+OK\r\n"] + [b"+QUEUED\r\n"] * len(lines)
    return result.items if is_queued and len(result.items) == len(lines) else [result] * len(lines)


def each_in_multi(connect, lines):
    connection = connect()
    return [transaction(connection, [line])[0] for line in lines]


def all_in_multi(connect, lines):
    return transaction(connect(), lines)


def each_in_eval(connect, lines):
    connection = connect()
    return [connection.call(b"EVAL", CALL, b"0", *line.arguments) for line in lines]


def all_in_eval(connect, lines):
    arguments = [word for line in lines for word in (b"%d" % len(line.arguments), *line.arguments)]
    result = connect().call(b"EVAL", CALL_ALL, b"0", *arguments)
    return result.items if len(result.items) == len(lines) else [result] * len(lines)


def as_raw_bytes(connect, lines):
    for line in lines:
        connection, replies = connect(), b""
        connection.socket.sendall(b"".join(line.arguments) + b"*1\r\n$4\r\nQUIT\r\n")
        while (reply := connection.read()) is not CLOSED:
            replies += reply.raw
        yield Reply(replies)


MODES = {
    "data": [one_by_one, in_one_pipeline, each_in_multi, all_in_multi, each_in_eval, all_in_eval],
    "session": [one_by_one],
    "cluster": [one_by_one],
    "bytes": [as_raw_bytes],
}


def judge(line, ours, theirs):
    """Returns what is wrong with our reply, or None."""
    matches = lambda pattern, raw: re.match(pattern.encode(), raw.replace(b"\r\n", b" ").strip(), re.DOTALL)
    if line.difference:
        if not matches(line.expected, ours):
            return f"expected {line.expected}"
        return "this no longer differs" if matches(line.expected, theirs) else None
    if "like" in line.notes:
        pattern = f"(?:{line.notes['like']})$"
        return None if matches(pattern, ours) and matches(pattern, theirs) else f"both must match {pattern}"
    if b" script: on @" in theirs:
        # Valkey 9.1 no longer names the script in an error.
        ours = re.sub(rb" script: [0-9a-f]{40}, on @", b" script: on @", ours)
    return None if ours == theirs else "the replies differ"


def is_beyond_lua(reply):
    """Lua rounds such an integer to a double, and converting 2^63 back is undefined behaviour in Redis."""
    return reply.raw.startswith(b":") and abs(int(reply.text)) >= 2**63 - 512


def compare(lines, mode, protocol, addresses, version):
    """Returns the problems, and the number of replies that were compared."""
    replies = [list(mode(lambda: Connection(address, protocol), lines)) for address in addresses]
    problems, count = [], 0
    for line, ours, theirs in zip(lines, *replies, strict=True):
        if not line.applies_to(version) or (mode in (each_in_eval, all_in_eval) and is_beyond_lua(theirs)):
            continue
        count += 1
        if problem := judge(line, ours.raw, theirs.raw):
            problems.append(
                f"line {line.number}, RESP{protocol}, {mode.__name__}: {line.command}: {problem}\n"
                f"    Flotilla:  {ours.raw[:300]}\n    reference: {theirs.raw[:300]}"
            )
    return problems, count


def command_table(connection):
    """Returns the arity and the positions of the keys of each command and subcommand."""
    entries = connection.call(b"COMMAND").items
    entries = entries + [subcommand for entry in entries for subcommand in entry.items[9].items]
    return {entry.items[0].text: [int(entry.items[at].text) for at in (1, 3, 4, 5)] for entry in entries}


def check_command_table(lines, ours, theirs, version):
    used = {b"|".join(line.arguments[:words]).lower() for line in lines for words in (1, 2)}
    for template in sum(parse_templates().values(), []):
        names, subcommands = (word.split(b"|") for word in template.lower().encode().split()[:2])
        used.update(names, (names[0] + b"|" + subcommand for subcommand in subcommands))
    reference = command_table(theirs)
    for name, signature in command_table(ours).items():
        if name not in used:
            yield f"neither the script nor a template uses {name}"
        # Redis 7.2 changed the arity of COMMAND GETKEYS.
        if signature != reference.get(name, signature) and (version >= (7, 2) or b"|" not in name):
            yield f"COMMAND gives {signature} for {name}, but the reference gives {reference[name]}"
        if name in reference and abs(signature[0]) > name.count(b"|") + 1:
            replies = [connection.call(*name.split(b"|")).raw for connection in (ours, theirs)]
            if replies[0] != replies[1]:
                yield f"{name} without arguments: {replies}"


def check_documentation(lines, path):
    with open(path, encoding="utf-8") as file:
        entries = re.findall(r"^- \*\*(.+?)\.\*\*(.*(?:\n  .*)*)", file.read(), re.MULTILINE)
    listed = {title.lower().replace(" ", "-") for title, text in entries if "Reason:" in text}
    for name in {line.difference for line in lines if line.difference} - listed:
        yield f"{path} does not list the difference {name} with a reason"


def main(script, wiki_page, flotilla, reference, cluster_reference):
    sections = parse_script(script)
    all_lines = [line for kind in sections.values() for lines in kind for line in lines]
    ours, theirs = Connection(flotilla, 2), Connection(reference, 2)
    versions = re.findall(r"(?:redis|valkey)_version:([\d.]+)", theirs.call(b"INFO", b"server").text.decode())
    version = max(map(parse_version, versions))
    Connection(cluster_reference, 2).call(b"CLUSTER", b"ADDSLOTSRANGE", b"0", b"16383")
    problems = list(check_documentation(all_lines, wiki_page))
    problems += check_command_table(all_lines, ours, theirs, version)
    total = 0
    for kind, modes in MODES.items():
        addresses = (flotilla, cluster_reference if kind == "cluster" else reference)
        for protocol, mode in ((protocol, mode) for protocol in (2, 3) for mode in modes):
            for connection in (ours, theirs):
                assert connection.call(b"FLUSHALL").raw == b"+OK\r\n"
            for lines in sections[kind]:
                found, count = compare(lines, mode, protocol, addresses, version)
                problems += found
                total += count
    print(*problems, sep="\n")
    print(f"{len(all_lines)} lines, {total} replies compared with {version}: {len(problems)} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
