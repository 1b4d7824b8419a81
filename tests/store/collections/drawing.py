"""Generates commands on collections, most of them valid."""

import platform
from random import Random

KEYS = {"h": ["h1", "h2"], "s": ["s1", "s2", "s3"], "z": ["z1", "z2"], "x": ["x1"], "l": ["l1", "l2"]}
"""By type. The members of ``x1`` all have the same score."""
ALL_KEYS = [key for keys in KEYS.values() for key in keys]
# Redis adds in the processor's long double. Elsewhere than on x86, only exact sums are comparable.
_INEXACT = ["0.1", "1000.1"] if platform.machine() == "x86_64" else []
_RARE = {
    "member": ["", "\0", "\xff", "m" * 300],
    "value": ["", "x", " 1", "1.5", str(2**63 - 1), "v" * 3000],
    "integer": ["x", "1.5", str(2**63 - 1), str(-(2**63))],
    "float": ["x", "inf", "nan", "1e3", *_INEXACT],
    "score": ["inf", "-inf", "nan", "x", "1e300", "-1e-300", "1e999"],
    "index": ["x", "1000", "-1000"],
    "count": ["-1", "0", "x", "500"],
    "bound": ["-inf", "+inf", "-inf", "+inf", "(inf", "x"],
    "lex": ["-", "+", "-", "+", "x", "["],
}
_RANGE = "WITHSCORES|LIMIT index count|withscores"
_COMBINE = "WEIGHTS score score|AGGREGATE MIN|AGGREGATE max|AGGREGATE SUM|BAD"
_SOURCES = "2 Z Z|2 S Z|2 Z S|3 Z S Z|1 Z|0 Z|3 Z|x Z"
FORMS: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(["hset", "hmset"], ("H member value", "PAIRS|PAIRS|PAIRS|member")),
    **dict.fromkeys(["hget", "hexists", "hstrlen"], ("H member", "")),
    **dict.fromkeys(["hmget", "hdel"], ("H member", "MEMBERS")),
    **dict.fromkeys(["hlen", "hkeys", "hvals", "hgetall"], ("H", "")),
    "hsetnx": ("H member value", ""),
    "hincrby": ("H member integer", ""),
    "hincrbyfloat": ("H member float", ""),
    **dict.fromkeys(["sadd", "srem", "smismember"], ("S member", "MEMBERS")),
    **dict.fromkeys(["scard", "smembers"], ("S", "")),
    **dict.fromkeys(["sinter", "sunion", "sdiff"], ("S", "S")),
    **dict.fromkeys(["sinterstore", "sunionstore", "sdiffstore"], ("S S", "S")),
    "sintercard": ("2 S S|3 S S S|1 S|0 S|3 S|x S", "LIMIT count|LIMIT count|LIMIT"),
    "sismember": ("S member", ""),
    "smove": ("S S member", ""),
    "zadd": ("Z ADD score member", "SCORED|SCORED|member"),
    "zincrby": ("Z score member", ""),
    **dict.fromkeys(["zrem", "zmscore"], ("Z member", "MEMBERS")),
    **dict.fromkeys(["zscore", "zrank", "zrevrank"], ("Z member", "")),
    **dict.fromkeys(["zcount", "zremrangebyscore"], ("Z bound bound", "")),
    **dict.fromkeys(["zlexcount", "zremrangebylex"], ("x1 lex lex", "")),
    **dict.fromkeys(["zrangebyscore", "zrevrangebyscore"], ("Z bound bound", _RANGE)),
    **dict.fromkeys(["zrangebylex", "zrevrangebylex"], ("x1 lex lex", _RANGE)),
    **dict.fromkeys(["zpopmin", "zpopmax"], ("Z", "count")),
    **dict.fromkeys(["zunionstore", "zinterstore"], ("Z 2 Z Z|Z 2 S Z|Z 1 Z|Z 0 Z|Z 3 Z", _COMBINE)),
    **dict.fromkeys(["zunion", "zinter"], (_SOURCES, f"WITHSCORES|withscores|{_COMBINE}")),
    "zdiff": (_SOURCES, "WITHSCORES|withscores|AGGREGATE MIN"),
    "zdiffstore": ("Z 2 Z Z|Z 2 S Z|Z 3 Z S Z|Z 1 Z|Z 0 Z|Z 3 Z", "|||WITHSCORES"),
    "zintercard": (_SOURCES, "LIMIT count|LIMIT count|LIMIT|WITHSCORES"),
    "zrangestore": ("Z Z index index|Z Z bound bound BYSCORE|Z x1 lex lex BYLEX", "REV|LIMIT index count||WITHSCORES"),
    "zmpop": ("2 Z Z MIN|2 none Z max|1 Z MIN|1 none MAX|0 Z MIN|2 Z MIN|1 Z x", "COUNT count|COUNT count|COUNT"),
    "zcard": ("Z", ""),
    "zrange": ("Z index index|Z bound bound BYSCORE|x1 lex lex BYLEX", f"REV|{_RANGE}"),
    "zrevrange": ("Z index index", "WITHSCORES|REV"),
    "zremrangebyrank": ("Z index index", ""),
    **dict.fromkeys(["lpush", "rpush", "lpushx", "rpushx"], ("L value", "VALUES")),
    **dict.fromkeys(["lpop", "rpop"], ("L", "count")),
    **dict.fromkeys(["lrange", "ltrim"], ("L index index", "")),
    **dict.fromkeys(["lset", "lrem"], ("L index value", "")),
    "lmpop": (
        "2 L L LEFT|2 none L right|1 L LEFT|1 none RIGHT|0 L LEFT|2 L LEFT|1 L x",
        "COUNT count|COUNT count|COUNT",
    ),
    "llen": ("L", ""),
    "lindex": ("L index", ""),
    "linsert": ("L BEFORE value value|L after value value|L x value value", ""),
    "lpos": ("L value", "RANK index|COUNT count|MAXLEN count"),
    "lmove": ("L L LEFT RIGHT|L L right left|L L LEFT LEFT|L L RIGHT RIGHT|L L x LEFT", ""),
    "rpoplpush": ("L L", ""),
}
"""The required arguments of each command, and its options. Commands with random results, and scans, are missing."""
_GROWING = ["hset", "sadd", "zadd", "rpush", "lpush", "same score"]


def draw_command(random: Random, members: int = 30) -> list[bytes]:
    """Return a command and its arguments. Collections grow to about so many members."""
    name = random.choice(_GROWING if random.random() < 0.3 else list(FORMS))
    if name == "same score":
        name, form = "zadd", "x1" + " 1 member" * random.randint(1, members // 3)
    else:
        required, options = (part.split("|") for part in FORMS[name])
        form = " ".join([random.choice(required), *random.choices(options, k=random.choice([0, 1, 1, 2]))])
    return [name.encode(), *(word.encode("latin-1") for word in _filled(random, form, members))]


def _filled(random: Random, form: str, members: int) -> list[str]:
    many = {"PAIRS": "member value ", "MEMBERS": "member ", "SCORED": "score member ", "VALUES": "value "}
    words = []
    for word in form.split():
        if word in many:
            words += _filled(random, many[word] * random.randint(1, members // 3), members)
        elif word == "ADD":
            words += random.choices(["NX", "xx", "GT", "LT", "CH", "INCR"], k=random.choice([0, 0, 0, 1, 2]))
        elif word in ("H", "S", "Z", "L"):
            any_key = random.random() < 0.03
            words.append(random.choice([key for key in ALL_KEYS if key != "x1"] if any_key else KEYS[word.lower()]))
        elif word in _RARE:
            is_rare = random.random() < (0.3 / members if word in ("member", "value", "score") else 0.15)
            words.append(random.choice(_RARE[word]) if is_rare else _usual(random, word, members))
        else:
            words.append(word)
    return words


def _usual(random: Random, kind: str, members: int) -> str:
    number = random.randrange(members)
    score = str(number / 4 - 3)
    return {
        "member": f"m{number}",
        "value": str(number),
        "score": score,
        "float": score,
        "bound": random.choice(["", "("]) + score,
        "lex": random.choice("[(") + f"m{number}",
        "count": str(number // 4),
    }.get(kind, str(number - members // 2))
