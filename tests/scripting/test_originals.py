"""Lua files in the manner of Kyoto Tycoon and Tokyo Tyrant. Source: the documentation of their scripting extensions."""

import logging
import zlib
from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.exceptions import ScriptFailed, ScriptLimit, UnknownScript
from django_keyspace.operations.collections import collection_call
from django_keyspace.scripting import ScriptRunner, script_call, script_result
from django_keyspace.scripting import stash as stash_module
from django_keyspace.store import Store
from django_keyspace.store.records.record import ValueType, unpack_header
from tests.scripting.conftest import LONG_MS

Run = Callable[..., Any]

KT = "kt = __kyototycoon__\ndb = kt.db\n"


@pytest.fixture
def kyoto(run: Run) -> Run:
    """``kyoto("db:set('a', 1)", "db:get('a')")``: what the last expression gives, as text; the others run before."""

    def call(*lines: str, **arguments: Any) -> Any:
        *steps, last = lines
        body = "\n".join(steps)
        source = f"{KT}function f(inmap, outmap)\n{body}\noutmap.x = {last}\nreturn kt.RVSUCCESS end"
        return run(source, arguments, text=False).get(b"x")

    return call


@pytest.fixture
def tokyo(run: Run) -> Run:
    """``tokyo("_put(key, value)", "k", "v")``: what an expression gives."""

    def call(expression: str, key: str = "", value: str = "", before: str = "") -> Any:
        source = f"{before}\nfunction f(key, value) return {expression} end"
        return run(source, [key, value], library="tokyo")

    return call


KYOTO_CALLS: list[tuple[tuple[str, ...], bytes | bool | None]] = [
    (("db:set('a', 5) and db:get('a')",), b"5"),
    (("db:set('a', 5)", "tostring(db:add('a', 6)) .. db:error():name() .. db:error():code()"), b"falserecord duplication6"),
    (("db:add('a', 6) and db:get('a')",), b"6"),
    (("tostring(db:replace('a', 6)) .. ' ' .. tostring(db:error())",), b"false no record: no record"),
    (("db:set('a', 5)", "db:replace('a', 6) and db:get('a')"), b"6"),
    (("db:append('a', 'x') and db:append('a', 7) and db:get('a')",), b"x7"),
    (("db:get('a')",), None),
    (("db:set('a', 'abc')", "db:check('a') .. db:check('b')"), b"3-1"),
    (("db:set('a', 'abc')", "db:seize('a') .. db:count()"), b"abc0"),
    (("tostring(db:remove('a')) .. db:error():code()",), b"false7"),
    (("db:set('a', 'abc')", "tostring(db:remove('a')) .. db:count()"), b"true0"),
    (("db:increment('n') .. db:increment('n', 2, 10) .. db:increment('m', 2, 10)",), b"0212"),
    (("tostring(db:increment('n', 1, -math.huge))",), b"nil"),
    (("db:set('n', 7)", "db:increment('n', 1, -math.huge) .. ' ' .. db:increment('n', 5, math.huge)"), b"8 5"),
    (("db:set('n', 'text')", "tostring(db:increment('n', 1)) .. db:error():code()"), b"nil8"),
    (("db:increment_double('n', 1.5) + db:increment_double('n', '1')",), b"4"),
    (("db:cas('a', nil, 1) and db:cas('a', 1, 2) and not db:cas('a', 1, 3) and db:get('a')",), b"2"),
    (("db:set('a', 1)", "tostring(db:cas('a', 1, nil)) .. tostring(db:cas('a', nil, nil)) .. db:count()"), b"truetrue0"),
    (("db:set_bulk({a = 1, b = 'x'}) .. db:get_bulk({'a', 'b', 'c'}).b",), b"2x"),
    (("db:set_bulk({a = 1, b = 'x'}, 60) .. db:remove_bulk({'a', 'c'})",), b"21"),
    (("db:set('a', 1)", "tostring(db:clear()) .. db:count()"), b"true0"),
    (("db:size() > 0 and db:path() .. db:status().count",), b"database 00"),
    (("db.a = 5", "db.a = db.a + 1", "db.a"), b"6"),
    (("db.a = 5", "db.a = nil", "tostring(db.a) .. db:count()"), b"nil0"),
    (("tostring(db)",), b"database 0: 0 records"),
    (("db:set_bulk({ab = 1, ac = 2, b = 3})", "table.concat(db:match_prefix('a'), ',')"), b"ab,ac"),
    (("db:set_bulk({ab = 1, ac = 2, b = 3})", "#db:match_prefix('', 2) .. #db:match_prefix('', -1)"), b"23"),
    (("db:set_bulk({ab = 1, ac = 2, b = 3})", "table.concat(db:match_regex('c$|^b'), ',')"), b"ac,b"),
    (("db:set_bulk({ab = 1, ac = 2, b = 3})", "table.concat(db:match_regex('a', 1), ',')"), b"ab"),
    (("db:set_bulk({ab = 1, ac = 2, bcd = 3})", "table.concat(db:match_similar('ab'), ',')"), b"ab,ac"),
    (("db:set_bulk({ab = 1, ac = 2, bcd = 3})", "table.concat(db:match_similar('ab', 3, true, 1), ',')"), b"ab"),
    # Visitors
    (("db:accept('a', function(key, value) return value == nil and key end)", "db:get('a')"), b"a"),
    (("db:set('a', 1)", "db:accept('a', function() return kt.Visitor.REMOVE end)", "db:count()"), b"0"),
    (("db:set('a', 1)", "db:accept('a', function() return kt.Visitor.NOP end)", "db:get('a')"), b"1"),
    (("db:set('a', 1)", "db:accept('a', function() return 2 end, false)", "db:get('a')"), b"1"),
    (
        (
            "local visitor, seen = kt.Visitor:new(), ''",
            "function visitor:visit_before() seen = seen .. '<' end",
            "function visitor:visit_full(key, value, xt) seen = seen .. key .. xt return value .. '!', 60 end",
            "function visitor:visit_after() seen = seen .. '>' end",
            "db:set('a', 'x')",
            "db:accept_bulk({'a', 'b'}, visitor)",
            "seen .. db:get('a')",
        ),
        b"<a1099511627775>x!",
    ),
    (
        (
            "for number = 1, 450 do db:set(string.format('%03d', number), number) end",
            "db:iterate(function(_, value) return value % 2 == 0 and kt.Visitor.REMOVE or kt.Visitor.NOP end)",
            "db:count()",
        ),
        b"225",
    ),
    # Cursors
    (
        (
            "db:set_bulk({a = 1, b = 2, c = 3})",
            "local cur = db:cursor()",
            "cur:jump_back()",
            "tostring(cur:remove()) .. cur:get_key() .. tostring(cur:remove()) .. cur:get_key()",
        ),
        b"truebtruea",
    ),
    (("jit.version .. tostring(jit.nothing)",), b"Lua 5.4nil"),
    (
        (
            "for number = 1, 450 do db:set(string.format('%03d', number), number) end",
            "local sum = 0",
            "for key, value in db:pairs() do sum = sum + value end",
            "sum",
        ),
        b"101475",
    ),
    (
        (
            "db:set_bulk({a = 1, b = 2, c = 3, d = 4})",
            "local cur, seen = db:cursor(), {}",
            "cur:jump('b')",
            "table.insert(seen, cur:get_key() .. cur:get_value(true) .. cur:get_key())",
            "table.insert(seen, tostring(cur:step_back()) .. cur:get_key())",
            "table.insert(seen, tostring(cur:set_value(7, nil, true)) .. db.b .. cur:get_key())",
            "table.insert(seen, tostring(cur:remove()) .. cur:get_key() .. cur:seize())",
            "table.insert(seen, tostring(cur:get()) .. cur:error():code())",
            "table.insert(seen, tostring(cur:jump_back('c')) .. cur:get_key())",
            "table.insert(seen, tostring(cur:accept(function() return 8 end, true, true)) .. tostring(cur:step()) .. db.b)",
            "cur:jump()",
            "table.insert(seen, cur() .. tostring(cur:jump_back()) .. tostring(cur:db() == db) .. tostring(cur))",
            "cur:disable()",
            "table.concat(seen, ' ')",
        ),
        b"b2c trueb true7c truedd nil7 trueb truefalse8 atruetruedatabase 0: b",
    ),
    (("local n", "db:cursor_process(function(cur) n = tostring(cur:jump()) end)", "n"), b"false"),
    # Transactions
    (("db:begin_transaction()", "db.a = 1", "tostring(db:begin_transaction())"), b"false"),
    (("db.a = 1", "db:begin_transaction()", "db.a = 2 db.b = 2", "db:end_transaction(false)", "db.a .. db:count()"), b"11"),
    (("db:begin_transaction()", "db.a = 2", "tostring(db:end_transaction()) .. db.a"), b"true2"),
    (("tostring(db:end_transaction())",), b"false"),
    (("db:transaction(function() db.a = 1 return false end)", "db:count()"), b"0"),
    (("db:transaction(function() db.a = 1 return true end)", "db:count()"), b"1"),
    (("pcall(db.transaction, db, function() db.a = 1 error('no') end)", "db:count()"), b"0"),
    # MapReduce
    (
        (
            "db.a, db.b = 'x y', 'y'",
            "local function map(key, value, emit)",
            "  for _, word in ipairs(kt.split(value, ' ')) do emit(word, 1) end return true end",
            "local function reduce(word, iter)",
            "  local n = 0 while iter() do n = n + 1 end outmap[word] = n return true end",
            "db:mapreduce(map, reduce) and outmap.x .. outmap.y",
        ),
        b"12",
    ),
    # The server
    (("db:synchronize(true) and db:occupy(false, function(path, count, size) return count == 0 and size > 0 end)",), True),
    (("#kt.dbs .. kt.VERSION:sub(1, 0) .. kt.thid",), b"161"),
    (("kt.dbs[2].a = 5", "kt.dbs[2].a .. tostring(db.a)"), b"5nil"),
    (("kt.time() > 1e9 and kt.time() == kt.time()",), True),
    (("kt.atoi('12a') .. kt.atoi('x') .. kt.atoi(' -3.9')",), b"120-3"),
    (("kt.atoix('2k') .. ' ' .. kt.atoix('1.5M') .. ' ' .. kt.atoix('x')",), b"2048 1572864 0"),
    (("kt.atoix('99e') == math.maxinteger and kt.atoix('-99e') == math.mininteger",), True),
    (("kt.atof('1.5x') + kt.atof('-2e1') + kt.atof('x')",), b"-18.5"),
    (("kt.levdist('kitten', 'sitting') .. kt.levdist('\\xc3\\xbc', 'u', true) .. kt.levdist('\\xc3\\xbc', 'u')",), b"312"),
    (("kt.hash_fnv('a') % 10 >= 0 and kt.hash_murmur('a') > 0 and kt.hash_fnv('a')",), b"1.2638187200556e+19"),
    (("kt.strfwm('abc', 'ab') and not kt.strbwm('abc', 'ab') and kt.strbwm('abc', 'bc') and kt.strbwm('abc', '')",), True),
    (("table.concat(kt.arrayload(kt.arraydump({'a', 5, ''})), ',')",), b"a,5,"),
    (("kt.mapload(kt.mapdump({a = 'x', b = 7})).b .. #kt.mapdump({a = 'x', b = 7})",), b"78"),
    (("kt.codec('hex', 'a') .. kt.bit('xor', 6, 3) .. kt.strstr('abc', 'c') .. kt.regex('abc', '[bc]+', '<&>')",), b"6153a<bc>"),
]  # fmt: skip


@pytest.mark.parametrize(("lines", "wanted"), KYOTO_CALLS, ids=[" ".join(lines)[:60] for lines, _ in KYOTO_CALLS])
def test_kyotos_functions(kyoto: Run, lines: tuple[str, ...], wanted: Any) -> None:
    assert kyoto(*lines) == wanted


TOKYO_CALLS: list[tuple[str, Any]] = [
    ("tostring(_put('a', 5)) .. _get('a') .. _vsiz('a')", "true51"),
    ("tostring(_get('a')) .. _vsiz('a') .. tostring(_out('a'))", "nil-1false"),
    ("tostring(_putkeep('a', 5)) .. tostring(_putkeep('a', 6)) .. _get('a')", "truefalse5"),
    ("tostring(_putcat('a', 5)) .. tostring(_putcat('a', 'x')) .. _get('a') .. tostring(_out('a'))", "truetrue5xtrue"),
    ("_addint('n', 5) + _addint('n', '-2')", 8),
    ("tostring(_put('n', 'x')) .. tostring(_addint('n', 1)) .. tostring(_adddouble('n', 1))", "truenilnil"),
    ("_adddouble('n', 1.5) + _adddouble('n', 1)", 4.0),
    ("{_put('ab', 1), _put('ac', 2), _put('b', 3), _fwmkeys('a'), _fwmkeys('', 2), _fwmkeys('x')}",
     [True, True, True, ["ab", "ac"], ["ab", "ac"], {}]),
    ("{_put('a', 1), _put('b', 2), _rnum(), _size() > 0, _vanish(), _rnum()}", [True, True, 2, True, True, 0]),
    ("{_put('a', 1), _put('b', 2), _iterinit(), _iternext(), _iternext(), tostring(_iternext())}",
     [True, True, True, "a", "b", "nil"]),
    ("{_lock('a'), _lock('a'), _unlock('a'), _unlock('a'), _lock('a')}", [True, False, True, False, True]),
    ("{_misc('put', {'a', 'x'}), _misc('$putcat', 'a', 'y'), _misc('get', {'a'}), _misc('getlist', {'a', 'b'})}",
     [{}, {}, ["xy"], ["a", "xy"]]),
    ("{_misc('putlist', {'a', 1, 'b', 2}), _misc('regex', {'^b'}), _misc('outlist', {'a'}), _misc('fwmkeys', {''})}",
     [{}, ["b", "2"], {}, ["b"]]),
    ("{_misc('iterinit'), _misc('iternext') == nil, _misc('putkeep', 'a', 1), _misc('putkeep', 'a', 1) == nil}",
     [{}, True, {}, True]),
    ("{_misc('iterinit'), _misc('sync'), _misc('vanish'), _misc('iternext'), _misc('out', 'a')}", [{}, {}, {}]),
    ("{_isect({1, 2, 2, 3}, {2, 3}), _union({1, 2}, {2, 3}), _isect()}", [[2, 3], [1, 2, 3], {}]),
    ("{_split('a,b;;c', ',;'), _split('a\\0b'), _split('')}", [["a", "b", "", "c"], ["a", "b"], [""]]),
    ("{_strstr('a.b.c', '.'), _strstr('a', 'b'), _strstr('a.b.c', '.', '%'), _strstr('a', '', 'x')}", [2, 0, "a%b%c", "a"]),
    ("{_regex('abc', 'B'), _regex('abc', '*B'), _regex('a1b2', '([a-z])([0-9])', '\\\\2\\\\1\\\\&&\\\\7')}",
     [False, True, "1a&a12b&b2"]),
    ("{_unpack('cCsSiIlLnNMfd', _pack('cCsSiIlLnNMfd', {-1, -1, -1, -1, -1, -1, -1, 1, -1, -1, 1, 0.5, 0.25}))}",
     [[-1, 255, -1, 65535, -1, 4294967295, -1, 1, 65535, 4294967295, 1, 0.5, 0.25]]),
    ("{_unpack('w*', _pack('w*', 0, 127, 128, 300.9)), _unpack('i2', 'abcde'), _unpack('i', nil), #_pack('i3', {1})}",
     [[0, 127, 128, 300], [1684234849], {}, 4]),
    ("{_bit('and', 6, 3), _bit('or', 6, 3), _bit('xor', 6, 3), _bit('not', 0), _bit('left', 1, 31), _bit('right', -1, 28)}",
     [2, 7, 5, 4294967295, 2147483648, 15]),
    ("{_ucs('\\xc3\\xbca'), _ucs({252, 97}), _dist('abc', 'axcd'), _time() > 1e9}", [[252, 97], "üa", 2, True]),
    ("{_hash('md5', 'a'), _hash('crc32', 'a'), #_hash('md5raw', 'a')}",
     ["0cc175b9c0f1b6a831c399e269772661", zlib.crc32(b"a"), 16]),
    ("{unpack({math.pow(2, 3), math.log10(1000), math.ldexp(1, 4), math.mod(7, 4), table.getn({1, 2}), table.maxn({[7] = 1})})}",
     [8, 3, 16, 3, 2, 7]),
    ("{table.foreach({7}, function(key, value) return value end), table.foreachi({8}, function(key, value) return value end), "
     "string.gfind('ab', '.')()}", [7, 8, "a"]),
    ("_version:sub(1, 0) .. _thid .. _sid .. _thnum .. type(_pid)", "101number"),
]  # fmt: skip


@pytest.mark.parametrize(("expression", "wanted"), TOKYO_CALLS, ids=[expression[:60] for expression, _ in TOKYO_CALLS])
def test_tokyos_functions(tokyo: Run, expression: str, wanted: Any) -> None:
    assert tokyo(expression) == wanted


@pytest.mark.parametrize("mode", ["url", "base", "hex", "zlib", "deflate", "gzip", "bzip", "xml"])
def test_codecs_round_trip(tokyo: Run, mode: str) -> None:
    text = '<a & "b">\n ü' * 50
    assert tokyo(f"_codec('~{mode}', _codec('{mode}', key))", text) == text
    assert tokyo(f"_codec('{mode}', key)", text) != text
    with pytest.raises(ScriptFailed, match="cannot be decoded" if mode not in ("url", "xml") else "no codec"):
        tokyo(f"_codec('~{mode}', 'xy')" if mode not in ("url", "xml") else "_codec('rot13', key)")


def test_unsupported_functions_are_refused_by_name(tokyo: Run, kyoto: Run) -> None:
    for call in ("_glob('*')", "_stat('/')", "_remove('x')", "_mkdir('x')", "_sleep(1)", "_eval('x')"):
        with pytest.raises(ScriptFailed, match=rf"{call.partition('(')[0]} does not exist here: "):
            tokyo(call)
    for call in ("db:open('x')", "db:copy('x')", "kt.DB:new()", "kt.sleep(1)"):
        with pytest.raises(ScriptFailed, match="does not exist here: "):
            kyoto(call)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("_misc('search', {})", "no search here"),
        ("_hash('sha', 'a')", "no checksum"),
        ("_bit('nand', 1, 1)", "no operator"),
        ("_pack('x', {1})", "no conversion"),
        ("_put('a', {})", "a string or a number"),
        ("_regex('a', '(')", "cannot be used"),
        ("_codec('~gzip', _codec('gzip', 'abc'):sub(1, 12))", "cannot be decoded"),
    ],
)
def test_wrong_arguments(tokyo: Run, call: str, message: str) -> None:
    with pytest.raises(ScriptFailed, match=message):
        tokyo(call)


def test_methods_are_called_with_a_colon(kyoto: Run) -> None:
    with pytest.raises(ScriptFailed, match="colon"):
        kyoto("db.count()")


@pytest.mark.parametrize(("library", "name"), [("tokyo", "_put"), ("tokyo", "unpack"), ("kyoto", "__kyototycoon__")])
def test_clients_call_functions_defined_in_files(run: Run, library: str, name: str) -> None:
    with pytest.raises(UnknownScript):
        run(KT, ["a", "b"] if library == "tokyo" else {}, name, library=library)


def test_return_code_signals_failure(run: Run, store: Store) -> None:
    source = f"{KT}function f(inmap) db:set('a', 1) return inmap.code and tonumber(inmap.code) end"
    for code, name in {1: "RVENOIMPL", 2: "RVEINVALID", 3: "RVELOGIC", 4: "RVEINTERNAL", 9: "9"}.items():
        with pytest.raises(ScriptFailed, match=f"f returned {name}"):
            run(source, {"code": code})
    assert store.read("get", 0, b"a") is None
    assert run(source, {"code": 0}) == run(source) == {}
    assert store.read("get", 0, b"a") is not None


def test_parameter_list_selects_the_calling_convention(run: Run) -> None:
    source = "function f(inmap, outmap) outmap.x = inmap.x / 2 return 0 end function g(parameters) return parameters.x / 2 end"
    assert run(source, {"x": 4}) == {"x": "2"}
    assert run(source, {"x": 4}, "g") == 2.0


def test_kyoto_and_tokyo_files_coexist(store: Store) -> None:
    own = "function f(parameters) return {n = db:increment('n'), x = parameters.x} end function both() return {own = 1} end"
    theirs = f"{KT}function g(a, b) b.n = db.n return 0 end function both(a, b) b.theirs = 1 return 0 end"
    sources = [("own.lua", own), ("theirs.lua", theirs)]

    def call(name: str, order: int = 1) -> Any:
        made = script_call(0, name, {"x": 1}, sources=sources[::order], time_ms=LONG_MS)
        return script_result(ScriptRunner(store).run(made))

    assert call("f") == {"n": 1, "x": 1} and call("f", -1) == {"n": 2, "x": 1}
    assert call("g") == call("g", -1) == {"n": "2"}
    assert call("both") == {"theirs": "1"} and call("both", -1) == {"own": 1}
    assert call("") == ["both", "g"] and call("", -1) == ["both", "f"]


def test_stored_forms(kyoto: Run, store: Store) -> None:
    for lua, tag in {
        "5": ValueType.INTEGER,
        "'5'": ValueType.INTEGER,
        "'05'": ValueType.TEXT,
        "'\\xff'": ValueType.BYTES,
        "0.5": ValueType.TEXT,
    }.items():
        kyoto(f"db:set('a', {lua})")
        assert unpack_header(store.read("get", 0, b"a"))[0] == tag, lua
    store.write("set", 0, b"b", (int(ValueType.BOOLEAN), 0, b"1"), None, "always")
    store.write("set", 0, b"c", (int(ValueType.TEXT), 1, zlib.compress(b"long" * 9)), None, "always")
    assert kyoto("db.b .. db.c") == b"1" + b"long" * 9


def test_seize_keeps_what_it_cannot_return(run: Run, kyoto: Run, store: Store) -> None:
    store.write(*collection_call(0, "rpush", [b"jobs", b"job"]))
    store.write("set", 0, b"tagged", (int(ValueType.PLACEHOLDER), 0, b"tags and value"), None, "always")
    for key in ("jobs", "tagged"):
        assert run(f"function f() return db:seize('{key}') end") is None
        assert kyoto(f"tostring((db:seize('{key}')))") == b"nil"
        assert store.read("get", 0, key.encode()) is not None


def test_expiries_travel_with_values(kyoto: Run, store: Store) -> None:
    def left_s(key: bytes) -> int:
        return round(store.read("ttl", 0, key) / 1000)

    kyoto("db:set('a', 1, 1000)")
    assert 900 < left_s(b"a") <= 1000
    kyoto("local value, xt = db:get('a')", "db:set('b', value, xt)")
    assert 900 < left_s(b"b") <= 1001
    kyoto("local value, xt = db:seize('b')", "db:set('c', value, -xt)")
    assert 900 < left_s(b"c") <= 1001
    kyoto("db:set('a', 1)", "local value, xt = db:get('a')", "db:set('c', value, xt)")
    assert store.read("ttl", 0, b"c") == -1
    kyoto("db:increment('n', 1, 0, 1000)")
    assert 900 < left_s(b"n") <= 1000
    kyoto("db:increment('n', 1)")
    assert store.read("ttl", 0, b"n") == -1


def test_tokyos_writes_keep_expiries_that_others_set(tokyo: Run, store: Store) -> None:
    store.write("set", 0, b"n", (int(ValueType.INTEGER), 0, b"1"), 1_000_000, "always")
    tokyo("{_addint('n', 1), _putcat('n', 5), _adddouble('n', 1)}")
    assert 900_000 < store.read("ttl", 0, b"n") <= 1_000_000
    tokyo("_put('n', 1)")
    assert store.read("ttl", 0, b"n") == -1


def test_reads_in_every_database_are_validated_at_commit(store: Store) -> None:
    source = f"{KT}function f() db.a = (kt.dbs[3].a or 0) + 1 return 0 end"
    made = script_call(0, "f", {}, sources=[("t.lua", source)], time_ms=LONG_MS)
    attempts: list[int] = []

    class Meddler:
        """Changes what the script has read before its first writes are stored."""

        exclusive = store.exclusive

        def write_many(self, calls: Any) -> list[Any]:
            if not attempts:
                store.write("set", 2, b"a", (int(ValueType.INTEGER), 0, b"7"), None, "always")
            attempts.append(1)
            return store.write_many(calls)

    ScriptRunner(store, Meddler()).run(made)
    assert len(attempts) == 2 and store.read("get", 0, b"a").endswith(b"8")


def test_an_alias_sees_its_own_keys_only(run: Run, store: Store) -> None:
    store.write("set", 0, b"other", (int(ValueType.TEXT), 0, b"x"), None, "always")
    source = f"""{KT}function f(inmap, outmap)
      db.a, db.b = 1, 2
      local cursor = db:cursor()
      cursor:jump()
      outmap.found = table.concat(db:match_regex(''), ',') .. #db:match_similar('a', 9) .. #kt.dbs .. cursor:get_key()
      kt.dbs[1].a = 3
      return 0
    end"""
    assert run(source, {}, prefix=b"p:") == {"found": "a,b21a"}
    assert store.read("get", 0, b"p:a").endswith(b"3")


# --- What outlives a call


def test_the_stash_and_the_iterator_outlive_a_call(tokyo: Run, run: Run) -> None:
    assert tokyo("{_stashput('a', 1), _stashputcat('a', 2), _stashputkeep('a', 3), _stashget('a')}") == [
        True,
        True,
        False,
        "12",
    ]
    listing = "_stashforeach(function(k, v) seen = (seen or '') .. k .. v return true end) and (seen or '-')"
    assert tokyo(listing) == "a12"
    with pytest.raises(ScriptFailed):
        tokyo("_stashput('b', 1) and error('no')")
    assert tokyo("{_stashput('c', 1), _stashout('a'), _stashout('a'), tostring(_stashget('b'))}") == [
        True,
        True,
        False,
        "nil",
    ]
    assert tokyo("{_stashvanish()}") == {} and tokyo(listing) == "-"
    assert tokyo("{_stashput('c', 1), _stashvanish() == nil, _stashget('c') == nil}") == [True, True, True]
    tokyo("{_put('a', 1), _put('b', 2), _put('c', 3), _iterinit()}")
    assert [tokyo("_iternext()") for _ in range(4)] == ["a", "b", "c", None]
    assert tokyo("_iternext()") is None
    assert tokyo("_stashforeach(function() return false end)") is True


def test_the_stash_has_a_limit(tokyo: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stash_module, "STASH_BYTES_MAX", 1000)
    with pytest.raises(ScriptLimit, match="stash"):
        tokyo("_stashput('a', key)", "x" * 1000)
    for _ in range(9):
        assert tokyo("_stashput('a', key)", "x" * 400) is True


def test_log_output(run: Run, tokyo: Run, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "django_keyspace.scripts")
    source = f"""{KT}if kt.thid == 0 then kt.log('system', 'loaded') end
    kt.log('info', 'each time')
    function f(inmap) kt.log('error', 'a\\nb') kt.log('debug', 5) return tonumber(inmap.code) end"""

    def lines() -> list[tuple[str, str]]:
        found = [(record.levelname, record.getMessage()) for record in caplog.records]
        caplog.clear()
        return found

    run(source, {}, "")
    assert lines() == [("INFO", "loaded"), ("INFO", "each time")]
    run(source, {"code": 0})
    assert lines() == [("ERROR", "a\\nb"), ("DEBUG", "5")]
    with pytest.raises(ScriptFailed):
        run(source, {"code": 3})
    assert len(lines()) == 2
    tokyo("{_log('one'), _log('two', 2)}", before="function _begin() begun = 'yes' _log('started') end")
    assert lines() == [("INFO", "one"), ("ERROR", "two")]
    assert tokyo("begun", before="function _begin() begun = 'yes' end") == "yes"
    tokyo("(function() for n = 1, 200 do _log(n) end end)()")
    assert len(lines()) == 100
