"""Scripts of Redis clients, compared with a real Redis."""

from collections.abc import Iterator
from contextlib import closing
from hashlib import sha1
from shutil import which
from socket import create_connection

import pytest

from django_keyspace.testing import running_node
from tests.node.redis.differential import DUMP, Client, outcome, pipelined, real  # noqa: F401
from tests.node.redis.helpers import address_of
from tests.scripting.hostile import UNREACHABLE

pytestmark = pytest.mark.node
needs_redis = pytest.mark.skipif(not which("redis-server"), reason="needs redis-server")
START = [["RESET"], ["FLUSHALL"]]


@pytest.fixture(scope="module")
def ours() -> Iterator[Client]:
    with running_node(redis="127.0.0.1:0") as node, closing(Client(create_connection(address_of(node)))) as client:
        yield client


@needs_redis
@pytest.mark.parametrize(
    "source",
    [
        "return redis.call('SET', 'c:' .. 10 / 10, table.concat({4 / 2, 2^10, 1e15, 0.1, '3' + 1, '3.0' * 1}, ' '))",
        "return {'' .. tonumber('1700000000123456'), tostring(123456789012345678), -0.0 .. '', 7 % -3 .. ''}",
        "return {'' .. 9223372036854775807 + 1, '' .. 4294967296 * 4294967296, 1 / 0 .. '', 5 % 0 ~= 5 % 0}",
        "return {string.format('%d %s %5.1f %x', 7.9, 6 / 2, 2, 255.5), ('abc'):sub(1.5, 5 / 2), ('x'):rep(2.5)}",
        "return {math.min('10', 9), math.max('10', '9'), math.floor(1e15) .. '', math.log(8, 2) .. '', math.pow(2, 3)}",
        "return {(('abc'):gsub('%w*', '-')), (('a'):gsub('a', 4 / 2)), '\\\\x41\\u00e9', tonumber('inf') .. '', #{1, nil, 3}}",
        "local t = {} for k in pairs({pear = 1, fig = 2, plum = 3, lime = 4}) do t[#t + 1] = k end return t",
        "return {2^53, -2^53, -1, -2^31, 2^32 + 5, 1e30, -1e30, 0 / 0, redis.call('DECRBY', 'b', 2^40), _G.KEYS}",
        "redis.call('SET', 'b', 1e15) redis.call('RPUSH', 'l', 0.1, 1e100, 1 / 3) return redis.call('LRANGE', 'l', 0, -1)",
        "return {(math.type and math.type(1) or 'no type'), 4 / 2 .. ''}",
        "local rawlen = 4 -- no table.pack\n --[=[ ]] math.type(1) ]=] return {rawlen / 2 .. 'utf8.len(', [[\\x41]]}",
        "local most = math.maxinteger or 4 return {most / 2 .. '', type(table.move) == 'function' and table.move()}",
        "local utf8 = {} function utf8.len(text) return #text end return {utf8.len('ab') / 2 .. ''}",
        "math.randomseed(42) return {math.random(1e9), math.random(-5, 5), math.random() .. '', math.random(3.7)}",
        "math.randomseed('-7.5') return {math.random(1e9), (pcall(math.random, 0))}",
        "return {(pcall(unpack, {}, 1, 7000)), (pcall(unpack, {}, -2^31, 0))}",
        "return cjson.encode({1, 2.5, 6 / 2, 2^53, 'a/\"\\\\\\n\\0\\127\\200', true, false, cjson.null, {}, {{}}})",
        "return {cjson.encode({a = 1, b = {c = 2}, [3] = 4, [0.5] = 1}), cjson.encode({[4] = 1}), cjson.encode(nil)}",
        "local t = {} t[1] = t return {select(2, pcall(cjson.encode, t)), select(2, pcall(cjson.encode, {[11] = 1}))}",
        "return {select(2, pcall(cjson.encode, 1 / 0)), select(2, pcall(cjson.encode, {[true] = type}))}",
        "local v = cjson.decode('[null, 1.0]') return {tostring(v[1]), type(v[1]), v[1] == cjson.null, v[2] .. '', v}",
    ],
)
def test_results(real: Client, ours: Client, source: str) -> None:  # noqa: F811
    program = [*START, ["EVAL", source, "0"], *DUMP]
    expected = outcome(pipelined, real, program)
    assert isinstance(expected[2][1], list | bytes) or expected[2][1] == "+OK"
    assert outcome(pipelined, ours, program) == expected


@needs_redis
def test_json_is_decoded_or_rejected(real: Client, ours: Client) -> None:  # noqa: F811
    source = "local ok, value = pcall(cjson.decode, ARGV[1]) return ok and cjson.encode(value)"
    texts = [
        *[
            ' { "a" : [ 1 , { } , [ ] ] , "b":null,"a":false} ',
            '"\\u00e9\\u20ac\\ud83d\\ude00\\u0000\\u07ff\\/\\t"',
            '"\n"',
        ],
        *[
            "-1.5E+3",
            "12345678901234567890",
            "0x10",
            "+1",
            "01",
            "true",
            "[" * 1000 + "]" * 1000,
            "[" * 1001 + "]" * 1001,
        ],
        *[
            "",
            "[1,]",
            "[,1]",
            '{"a":1,}',
            "{a:1}",
            '{"a" 1}',
            "[1}",
            "[1] 2",
            '"a',
            '"\\x"',
            '"\\ud83d"',
            '"\\u12"',
            "nul",
        ],
        *["True", "-", "1e", "[", '"\0"', '"\\udc00\\udc00"'],
    ]
    program = [["EVAL", source, "0", text] for text in texts]
    assert outcome(pipelined, ours, program) == outcome(pipelined, real, program)


def test_each_call_draws_other_random_numbers(ours: Client) -> None:
    for source in ("return math.random(1e9)", "return math.random(1e9) // 1"):
        assert len(set(ours.send(*[["EVAL", source, "0"]] * 30))) >= 29


@pytest.mark.parametrize(
    "source",
    [
        *["return 7 // 2", "return math.tointeger(3.0)", "return table.unpack({3})", "return cjson.decode('3') | 0"],
        *["return ('\\x03'):byte()", "return #'\\u{20ac}'", "return #('i3'):pack(1)", "return string.packsize('i3')"],
        *[
            "local m = math return m.tointeger(3.0)",
            "return #string.format('%s', nil)",
            "return #('%s'):format(true) - 1",
        ],
        "if tonumber('9223372036854775807') == math.maxinteger then return 3 end",
        *["return #('a'):rep(2, ',') + #('a'):rep(0, ',')", "return select(2, xpcall(math.abs, error, -3))"],
        "local t = {} for i = 1, 20000 do t[i] = i end return #{unpack(t)} - select(19997, unpack(t))",
        "local t, s = {}, ('x'):rep(2^19) for i = 1, 200 do t[i % 72] = s .. i end return 3",  # 36 MiB, and garbage
    ],
)
def test_scripts_written_for_lua_5_4_still_run(ours: Client, source: str) -> None:
    assert ours.send(["EVAL", source, "0"]) == [3]


def test_a_script_can_probe_the_limit_of_unpack(ours: Client) -> None:
    """Dramatiq does so before its first command."""
    source = "local n = 1000 while pcall(function() unpack({}, 1, 2 * n) end) do n = 2 * n end return n"
    assert ours.send(["EVAL", source, "0"]) == [64_000]


@pytest.mark.slow
def test_a_timeout_names_a_remedy_that_the_client_has(ours: Client) -> None:
    (error,) = ours.send(["EVAL", "while true do end", "0"])
    assert error == "-ERR The command timed out after 2,000 ms. Nothing was changed. Do less at a time."


def test_a_result_that_is_refused_changes_nothing(ours: Client) -> None:
    source = "redis.call('SET', 'a', 1) local t = {} for i = 1, 40 do t = {t} end return t"
    *_, error, found = ours.send(*START, ["EVAL", source, "0"], ["EXISTS", "a"])
    assert "32 levels" in error and found == 0


def test_a_transaction_runs_the_script_that_it_loads(ours: Client) -> None:
    digest = sha1(b"return 77").hexdigest()
    *_, replies = ours.send(*START, ["MULTI"], ["SCRIPT", "LOAD", "return 77"], ["EVALSHA", digest, "0"], ["EXEC"])
    assert replies == [digest.encode(), 77]


def test_blocking_pops_do_not_wait(ours: Client) -> None:
    source = "return {redis.call('RPUSH', 'l', 'x'), redis.call('BLPOP', 'a', 'l', 0), redis.call('BRPOP', 'l', 0)}"
    assert ours.send(*START, ["EVAL", source, "0"])[-1] == [1, [b"l", b"x"], "$-1"]


def test_lua_5_1_has_no_way_out(ours: Client) -> None:
    reachable = " or ".join([*UNREACHABLE, "getmetatable('')", "getmetatable(_G)"])
    source = f"return {{tostring({reachable}), _VERSION}}"  # a function itself would arrive as nil
    assert ours.send(["RESET"], ["EVAL", source, "0"])[1] == [b"false", b"Lua 5.1"]
    for source in ("local s = 'x' while true do s = s .. s end", "end error({}) function f()", "type = nil return {}"):
        assert ours.send(["EVAL", source, "0"])[0].startswith("-ERR")


@needs_redis
@pytest.mark.parametrize("version", "23")
def test_scripts_in_transactions(real: Client, ours: Client, version: str) -> None:  # noqa: F811
    add = "return {redis.call('INCRBY', KEYS[1], ARGV[1]), false, redis.status_reply('FINE'), {}}"
    (digest,) = real.send(["SCRIPT", "LOAD", add])
    commands = [
        *[["SET", "a", "1"], ["EVAL", add, "1", "a", "2"], ["EVALSHA", digest.decode().upper(), "1", "a", "3"]],
        *[["EVALSHA", "0" * 40, "0"], ["EVAL", add, "9"], ["EVAL", "error('oops')", "0"], ["CLIENT", "GETNAME"]],
        *[["EVAL", "redis.call('SELECT', 1) redis.call('SET', 'b', 1)", "0"], ["GET", "b"], ["SELECT", "1"]],
        *[["EVAL", add, "1", "b", "4"], ["HGETALL", "none"]],
    ]
    program = [*START, ["HELLO", version], ["MULTI"], *commands, ["EXEC"]]
    program += [["WATCH", "b"], ["SET", "b", "0"], ["MULTI"], ["EVAL", add, "1", "b", "1"], ["EXEC"], *DUMP]
    assert outcome(pipelined, ours, program)[3:] == outcome(pipelined, real, program)[3:]


def test_a_failed_script_in_a_transaction_undoes_only_its_own_writes(ours: Client) -> None:
    fails = "redis.call('RPUSH', 'l', 'y') redis.call('FLUSHDB') redis.call('SET', 'a', 9) error('oops')"
    commands = [["SET", "a", "1"], ["RPUSH", "l", "x"], ["EVAL", fails, "0"], ["EVAL", "return +", "0"], ["INCR", "a"]]
    *_, replies, value, items = ours.send(
        *START, ["MULTI"], *commands, ["LLEN", "l"], ["EXEC"], ["GET", "a"], ["LRANGE", "l", "0", "-1"]
    )
    assert "oops" in replies[2] and "user_script:1" in replies[3]
    assert (replies[4:], value, items) == ([2, 1], b"2", [b"x"])
