//! Tests of the sandbox, which run scripts on an overlay over an empty store. The end-to-end tests compare
//! the replies of ordinary scripts with those of Redis.

use flotilla_client::Reply;
use flotilla_types::shares::UNMETERED;

use super::cache::{SCRIPTS_MAX, TEXT_BYTES_MAX};
use super::convert::REPLY_DEPTH_MAX;
use super::source::{SOURCE_BYTES_MAX, sha};
use super::*;

/// A time limit that no stall of the host reaches.
const AMPLE: Duration = Duration::from_secs(600);

fn scripts() -> Scripts {
    Scripts::new(&Environment::real())
}

impl Scripts {
    /// Returns the script of an `EVAL` with `args`, for the tests of other modules.
    pub(crate) fn eval(&self, args: &[Bytes]) -> Arc<dyn Script> {
        let eval = self.prepare(&Caller::unrestricted(), args, NamedBy::Text, Mode::ReadWrite).unwrap();
        Arc::new(Eval { time_max: AMPLE, ..eval })
    }
}

/// Runs `text` until it misses no key, and returns its result and the number of its runs.
fn run(scripts: &Scripts, text: &str, time_max: Duration) -> (Result<Value, Stop>, usize) {
    let caller = Caller::unrestricted();
    let mut overlay = Overlay::new(1_000_000);
    let args = ["eval", text, "0"].map(|arg| Bytes::from(arg.to_owned()));
    let eval = match scripts.prepare(&caller, &args, NamedBy::Text, Mode::ReadWrite) {
        Ok(eval) => Eval { time_max, ..eval },
        Err(reply) => return (Ok(reply), 0),
    };
    for runs in 1..100 {
        overlay.begin_run(1_000_000);
        overlay.begin_batch(&caller);
        let result = eval.run(&mut overlay);
        if !overlay.has_missing_keys() && !matches!(result, Err(Stop::Missing)) {
            return (result, runs);
        }
        let missing = overlay.take_missing_keys();
        overlay.load(missing.into_iter().map(|key| (key, Reply::default()))).unwrap();
    }
    panic!("{text} keeps asking for keys");
}

/// Returns the result of `text` in words. An error that discards the writes begins with `aborted`.
fn outcome(scripts: &Scripts, text: &str, time_max: Duration) -> String {
    let string = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match run(scripts, text, time_max).0 {
        Ok(Value::Bulk(bytes) | Value::Error(bytes)) | Err(Stop::Reply(Value::Error(bytes))) => {
            string(&bytes)
        }
        Err(Stop::Abort(Value::Error(bytes))) => format!("aborted: {}", string(&bytes)),
        Err(Stop::AtLimit(message)) => format!("aborted: ERR {message}"),
        Err(Stop::Exceeded(error)) => format!("aborted: ERR {error}"),
        other => format!("{other:?}"),
    }
}

/// Asserts that the outcome of each script contains the text beside it. All run in the same VM if it is kept.
fn check(time_max: Duration, cases: &[(&str, &str)]) {
    let scripts = scripts();
    let wrong = cases.iter().filter_map(|(text, expected)| {
        let outcome = outcome(&scripts, text, time_max);
        (!outcome.contains(expected))
            .then(|| format!("{text:.200}\n  expected {expected}\n  got {outcome:.300}\n"))
    });
    let wrong: String = wrong.collect();
    assert!(wrong.is_empty(), "{wrong}");
}

#[test]
fn no_script_escapes_the_time_limit() {
    let spin = "local function spin() while true do end end";
    let texts = [
        "while true do end",
        "repeat until false",
        "for i = 1, math.huge do end",
        "for _ in math.abs, 1, 1 do end",
        "--!optimize 2\nwhile true do end",
        &format!("{spin} while true do pcall(spin) end"),
        &format!("{spin} pcall(spin) return 'caught'"),
        &format!("{spin} xpcall(spin, spin) return 'caught'"),
        &format!("{spin} error(setmetatable({{}}, {{__index = spin, __tostring = spin}})[1])"),
        "local function f() pcall(f) pcall(f) end f()",
        &format!("{spin} coroutine.resume(coroutine.create(spin)) return 'caught'"),
        "local function f() pcall(coroutine.wrap(f)) pcall(coroutine.wrap(f)) end f()",
        "while true do redis.pcall('ping') end",
        "return ('a'):rep(200):find(('a*'):rep(20) .. 'b')",
        "return ('a'):rep(2^20):gsub('.-b', '')",
        "local t = {} for i = 1, 60 do t = {t, t} end return cjson.encode(t)",
        "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t, t, t} end return cmsgpack.pack(t)",
        "cjson.encode_sparse_array(false, 0) return cjson.encode({[2^30] = 1})",
    ];
    let expected = "aborted: ERR the script exceeded the time limit of 20ms";
    check(Duration::from_millis(20), &texts.map(|text| (text, expected)));
    // Without an interrupt in each comparison, this would take many minutes.
    let sort = "local s, t = ('a'):rep(2^23), {} local u = s .. 'b' \
                for i = 1, 2^18 do t[i] = i % 2 == 0 and s or u end table.sort(t)";
    check(Duration::from_millis(500), &[(sort, "the time limit of 500ms")]);
}

#[test]
fn script_without_loops_or_calls_is_stopped_before_its_end() {
    for statement in ["x = a < b ", "x = a .. 1 ", "x = a + 0 "] {
        // The last of these takes minutes if the script is interrupted only when it returns.
        let work = statement.repeat(10_000);
        let text = format!("local a, x = ('0'):rep(2^23) local b = a .. '1' {work}");
        let started = std::time::Instant::now();
        let in_coroutine = format!("coroutine.wrap(function() {text} end)()");
        check(
            Duration::from_millis(100),
            &[&text, &in_coroutine].map(|it| (&**it, "the time limit of 100ms")),
        );
        assert!(started.elapsed() < Duration::from_secs(60), "{statement}");
    }
}

/// Runs `text` inline. Returns its result, unless the run is void.
fn run_inline(scripts: &Scripts, text: &str) -> Option<Result<Value, Stop>> {
    let eval = scripts.eval(&["eval", text, "0"].map(|arg| Bytes::from(arg.to_owned())));
    let mut overlay = Overlay::new(1);
    overlay.begin_batch(&Caller::unrestricted());
    overlay.meter.begin_inline();
    let result = eval.run(&mut overlay);
    (!overlay.meter.end_inline()).then_some(result)
}

fn compile(scripts: &Scripts, text: &str) {
    scripts.compile(&scripts.add(text.as_bytes(), Origin::Load, UNMETERED).unwrap()).unwrap();
}

/// Runs `test` in a simulated process, where only counts decide whether a run may stay inline.
async fn simulated(test: impl FnOnce() + Send + 'static) {
    Process::simulated().spawn(async { test() }).await.unwrap();
}

#[tokio::test]
async fn only_short_scripts_run_inline() {
    simulated(|| {
        let scripts = scripts();
        let short = "local n = 0 for i = 1, 100 do n = n + #redis.call('ping').ok end return n";
        assert!(run_inline(&scripts, short).is_none(), "it is not compiled yet");
        compile(&scripts, short);
        assert!(matches!(run_inline(&scripts, short), Some(Ok(Value::Integer(400)))));
        for long in [
            "while true do pcall(function() while true do end end) end",
            "pcall(string.rep, 'a', 2^23) return 1",
            "local s, t = ('a'):rep(2^19), {} for i = 1, 8 do t[i] = s end return t",
            "pcall(string.find, ('a'):rep(2^16), ('a'):rep(2^10) .. 'b', 1, true) return 1",
            "return ('a'):rep(200):find(('a*'):rep(20) .. 'b')",
            "pcall(cjson.decode, '[' .. ('1,'):rep(5e4) .. '1]') return 1",
            "local t = {} for i = 1, 60 do t = {t, t} end pcall(cjson.encode, t) return 1",
        ] {
            compile(&scripts, long);
            assert!(run_inline(&scripts, long).is_none(), "{long}");
        }
    })
    .await;
}

#[tokio::test]
async fn scripts_share_the_steps_of_an_inline_run_and_predict_their_own() {
    simulated(|| {
        let scripts = scripts();
        let eval = |count: u64| {
            let args = ["eval", "for i = 1, ARGV[1] do end", "0", &count.to_string()];
            scripts.eval(&args.map(|arg| Bytes::from(arg.to_owned())))
        };
        let [short, long] = [INLINE_STEPS_MAX / 3 * 2, 2 * INLINE_STEPS_MAX].map(eval);
        let mut overlay = Overlay::new(1);
        assert_eq!(short.expected_steps(), INLINE_STEPS_MAX);
        short.run(&mut overlay).unwrap();
        assert!((INLINE_STEPS_MAX / 2..INLINE_STEPS_MAX).contains(&short.expected_steps()));
        overlay.meter.begin_inline();
        short.run(&mut overlay).unwrap();
        assert!(matches!(short.run(&mut overlay), Err(Stop::Missing)) && overlay.meter.end_inline());
        long.run(&mut overlay).unwrap();
        assert_eq!(short.expected_steps(), INLINE_STEPS_MAX);
    })
    .await;
}

#[test]
fn script_with_few_slow_instructions_leaves_an_inline_run() {
    let scripts = scripts();
    // To its end, this would take seconds.
    let text =
        format!("local a, x = ('0'):rep(2^19) {} redis.call('set', 'k', 1)", "x = a + 0 ".repeat(12_000));
    compile(&scripts, &text);
    assert!(run_inline(&scripts, &text).is_none());
}

#[test]
fn search_that_could_not_be_interrupted_is_refused() {
    let refused = "ERR user_script:1: the lengths of a text and a pattern may multiply to at most 1073741824";
    check(
        AMPLE,
        &[
            ("local s = ('a'):rep(2^20) return (s .. s):find(s .. 'b', 1, true)", refused),
            ("local s = ('a'):rep(2^20) return string.match(s, '[' .. s:upper() .. 'a]*')", refused),
            ("return tostring((('a'):rep(2^20) .. 'needle'):find('needle'))", "1048577"),
        ],
    );
}

#[test]
fn script_that_keeps_writing_new_keys_outlasts_the_time_limit() {
    // The keys earn 4 seconds.
    let script = "for i = 1, 10000 do redis.call('set', i, 1) end \
                  local stop = os.clock() + 0.2 while os.clock() < stop do end return 'done'";
    check(Duration::from_millis(150), &[(script, "done")]);
    // As many writes of one key would earn 2 seconds if they counted.
    let repeating = "for i = 1, 10000 do redis.call('set', 1, 1) end while true do end";
    let before = control::thread_cpu_time();
    check(Duration::from_millis(150), &[(repeating, "the time limit of 150ms")]);
    assert!(control::thread_cpu_time() - before < Duration::from_secs(2));
}

#[test]
fn no_script_escapes_the_memory_limits() {
    let memory = "aborted: ERR the script exceeded the limit of 64 MiB for its memory";
    let reply = "aborted: ERR the script exceeded the limit of 16 MiB for its reply";
    let shared = "local s, t = ('a'):rep(2^20), {} for i = 1, 1000 do t[i] = s end";
    check(
        AMPLE,
        &[
            ("return ('a'):rep(2^29)", memory),
            ("pcall(string.rep, 'a', 2^29) return 'caught'", memory),
            ("coroutine.resume(coroutine.create(string.rep), 'a', 2^29) return 'caught'", memory),
            ("pcall(coroutine.wrap(function() return ('a'):rep(2^29) end)) return 'caught'", memory),
            ("xpcall(function() return ('a'):rep(2^29) end, tostring) return 'caught'", memory),
            ("xpcall(error, function() return ('a'):rep(2^29) end) return 'caught'", memory),
            ("local s, t = ('a'):rep(2^22), {} for i = 1, 99 do t[i] = s .. i end", memory),
            // The memory runs out while a command's reply is converted.
            (
                "local s, t = ('a'):rep(2^22), {} redis.call('set', 'k', s) \
                 for i = 1, 99 do t[i] = select(2, pcall(redis.pcall, 'getrange', 'k', i, -1)) end",
                memory,
            ),
            (&format!("{shared} return table.concat(t)"), memory),
            (&format!("{shared} pcall(cjson.encode, t)"), memory),
            ("pcall(cjson.decode, '[' .. ('[],'):rep(2e6) .. '1]')", memory),
            (&format!("{shared} return t"), reply),
            ("local t = {1, 1, 1, 1} for i = 1, 50 do t = {t, t, t, t, t, t, t, t} end return t", reply),
            (&format!("{shared} redis.pcall('mset', unpack(t))"), "the limit of 16 MiB for a command"),
            ("return redis.call('mget', ('a'):rep(9000):byte(1, -1))", "at most 8192 arguments"),
            ("return 'the VM ' .. 'still works'", "the VM still works"),
        ],
    );
}

#[test]
fn recursion_does_not_overflow_the_native_stack() {
    // Each of these nests calls of the interpreter on the native stack.
    let nested = |call: &str| format!("local function f() {call} end f()");
    // The parser's limit of 1,000 levels counts the parentheses around a chain, but not the chains in them.
    let chains = |link: &str| {
        let chain = link.repeat(900) + ")";
        let count = SOURCE_BYTES_MAX / (900 * link.len() + 2);
        format!("local a return {}a{}", "(".repeat(count), chain.repeat(count))
    };
    check(
        AMPLE,
        &[
            (&nested("f()"), "stack overflow"),
            (&nested("error(select(2, pcall(f)), 0)"), "stack overflow"),
            (&nested("error(select(2, xpcall(f, tostring)), 0)"), "stack overflow"),
            (&nested("coroutine.wrap(f)()"), "stack overflow"),
            (&nested("string.gsub('a', 'a', f)"), "stack overflow"),
            (&nested("table.sort({1, 2}, f)"), "stack overflow"),
            (&nested("tostring(setmetatable({}, {__tostring = f}))"), "stack overflow"),
            ("cjson.decode_max_depth(1e9) return cjson.decode(('['):rep(1e5))", "stack overflow"),
            ("cjson.encode_max_depth(1e9) local t = {} t.t = t return cjson.encode(t)", "stack overflow"),
            (
                "cjson.decode_max_depth(1e9) cjson.encode_max_depth(1e9) \
                 local text = ('{\"a\":['):rep(3999) .. 1 .. (']}'):rep(3999) \
                 return tostring(cjson.encode(cjson.decode(text)) == text)",
                "true",
            ),
            ("return cmsgpack.unpack(('\\145'):rep(1e5))", "stack overflow"),
            (&format!("return {}", "(".repeat(100_000)), "Error compiling script"),
            (&format!("return {}", "{".repeat(100_000)), "Error compiling script"),
            (&"if a then ".repeat(10_000), "Error compiling script"),
            (&chains(".a"), "user_script:1: "),
            (&chains("+a"), "user_script:1: "),
            (&chains("()"), "user_script:1: "),
            (&" ".repeat(SOURCE_BYTES_MAX + 1), "the limit is 131072"),
        ],
    );
    let mut reply = run(&scripts(), "local t = {} t[1] = t return t", AMPLE).0.unwrap();
    for _ in 0..REPLY_DEPTH_MAX {
        let Value::Array(mut elements) = reply else { panic!("{reply:?}") };
        reply = elements.remove(0);
    }
    assert_eq!(reply, Value::error("ERR reached lua stack limit"));
}

#[test]
fn run_leaves_nothing_for_the_next() {
    let read_only = "Attempt to modify a readonly table";
    // This visits every table that a script can reach from the globals or from a string.
    let writable = "local seen, found = {}, 'writable:'
        local function visit(t, path)
            if type(t) ~= 'table' or seen[t] then return end
            seen[t] = true
            if pcall(rawset, t, 'mark', 1) then found = found .. path end
            visit(getmetatable(t), path .. '^')
            for key, value in next, t do visit(value, path .. '.' .. key) end
        end
        visit(_G, '_G') visit(__lua, '__lua') visit(getmetatable(''), 'string') return found .. '.'";
    let names = "local t = {} for name in pairs(_G) do t[#t + 1] = name end table.sort(t) \
                 return '<' .. table.concat(t, ' ') .. '>'";
    let allowed = "<_G _VERSION assert bit cjson cmsgpack collectgarbage coroutine error gcinfo getmetatable \
                   ipairs loadstring math next os pairs pcall rawequal rawget rawset redis select server \
                   setmetatable string struct table tonumber tostring type unpack xpcall>";
    check(
        AMPLE,
        &[
            (writable, "writable:."),
            (names, allowed),
            ("x = 1", read_only),
            ("setmetatable(_G, {})", read_only),
            ("table.insert(redis, 1)", read_only),
            ("return getfenv()", "user_script:1: Script attempted to access nonexistent global variable"),
            ("return select(2, loadstring('return 1'))", "scripts cannot load code"),
            ("\x06\x03\x01", "Error compiling script"),
            (
                "ARGV[1] = 'x' redis.setresp(3) cjson.encode_number_precision(2) return cjson.encode(1/3)",
                "aborted: ERR cjson.encode_number_precision cannot apply to later scripts",
            ),
            ("cjson.encode_sparse_array(true, 1, 1)", "aborted: ERR cjson.encode_sparse_array cannot"),
            ("cjson.encode_sparse_array(true) return cjson.encode({[99] = 1})", r#"{"99":1}"#),
            ("return cjson.encode({[99] = 1})", "excessively sparse array"),
            ("return cjson.encode({#ARGV, redis.call('get', 'k'), 1/3})", "[0,false,0.33333333333333]"),
        ],
    );
}

#[test]
fn random_numbers_repeat_in_a_rerun_but_not_in_another_call() {
    let scripts = scripts();
    let text = "local key = 'k' .. math.random() pcall(redis.call, 'get', key) return key";
    let [(first, runs), (second, _)] = [(); 2].map(|()| run(&scripts, text, AMPLE));
    assert_eq!(runs, 2, "the second run must ask for the key that the first one missed");
    assert_ne!(first.unwrap(), second.unwrap());
    let seeded = "math.randomseed('7') return tostring(math.random())";
    assert_eq!(outcome(&scripts, seeded, AMPLE), outcome(&scripts, seeded, AMPLE));
    let range =
        "local t = {} for i = 1, 999 do t[math.random(2, 4)] = i end return t[1] or t[5] or t[2] * t[4] > 0";
    assert_eq!(outcome(&scripts, range, AMPLE), "Ok(Integer(1))");
}

#[test]
fn numbers_are_those_of_redis() {
    check(
        AMPLE,
        &[
            ("return '<' .. 0.1 + 0.2 .. '>'", "<0.3>"),
            ("return tostring(2^53)", "9.007199254741e+15"),
            ("return table.concat({1 / 3, 1e15, -7}, ' ')", "0.33333333333333 1e+15 -7"),
            ("math.randomseed(0) return tostring(math.random())", "0.17082803611217"),
        ],
    );
}

#[test]
fn error_names_the_line_of_the_script() {
    let text = "#!lua\nlocal function f()\n redis.call('incr')\nend\nf()";
    let expected = format!(
        "ERR Wrong number of args calling command from script script: {}, on @user_script:3.",
        sha(text.as_bytes())
    );
    check(AMPLE, &[(text, &expected), ("error({})", "ERR unknown error"), ("error()", "ERR nil script: ")]);
}

#[test]
fn cjson_reads_and_writes_json() {
    let again = |json: &str| format!("return '<' .. cjson.encode(cjson.decode([==[{json}]==])) .. '>'");
    check(
        AMPLE,
        &[
            (
                &again(r#" [1, -2.5e1, true,false, null, {"a" : []}] "#),
                r#"<[1,-25,true,false,null,{"a":{}}]>"#,
            ),
            (&again(r#""\ud83d\ude00\u00e9\u0001\"\\\/\n""#), r#"<"😀é\u0001\"\\\/\n">"#),
            (&again("[1,]"), "Expected value but found T_ARR_END at character 4"),
            (&again("{1:2}"), "Expected object key string but found T_NUMBER at character 2"),
            (&again("1 x"), "Expected the end but found invalid token at character 3"),
            (&again(r#""\ud83d""#), "invalid unicode escape code"),
            (&again(r#""abc"#), "unexpected end of string"),
            (&again(""), "user_script:1: Expected value but found T_END at character 1"),
            ("return cjson.encode({[1] = 1, [3] = 3})", "[1,null,3]"),
            ("return cjson.encode({[0.5] = 1})", r#"{"0.5":1}"#),
            ("return cjson.encode({[99] = 1})", "excessively sparse array"),
            ("return cjson.encode(0/0)", "must not be NaN or Inf"),
            ("local t = {} t.t = t return cjson.encode(t)", "excessive nesting (1001)"),
        ],
    );
}

#[test]
fn cmsgpack_and_struct_read_what_they_wrote() {
    let hex = |call: &str| {
        format!("return '<' .. ({call}):gsub('.', function(c) return ('%02x'):format(c:byte()) end) .. '>'")
    };
    let round_trip =
        "for _, v in ipairs({0, 127, 128, 255, 256, 65535, 65536, 2^32, 2^53, -1, -32, -33, -128,
            -129, -32769, -2^31, -2^31 - 1, 0.1, 1e300,
            '', ('a'):rep(31), ('a'):rep(32), ('a'):rep(65536), true}) do
            local packed = cmsgpack.pack({v, {k = v}}, v)
            local t, second = cmsgpack.unpack(packed)
            assert(t[1] == v and t[2].k == v and second == v, tostring(v))
            assert(select(2, cmsgpack.unpack_one(packed, (cmsgpack.unpack_one(packed)))) == v)
        end return 'all equal'";
    let fields = "struct.unpack('>hBxsBc0<id', struct.pack('>hBxsBc0<id', -2, 255, 'a', 2, 'bc', -7, 0.5))";
    check(
        AMPLE,
        &[
            (round_trip, "all equal"),
            (
                &hex("cmsgpack.pack({-128, -129, 256}, {a = false}, 0.5)"),
                "<93d080d1ff7fcd010081a161c2ca3f000000>",
            ),
            ("return cmsgpack.unpack('\\221\\255\\255\\255\\255')", "Missing bytes in input."),
            ("return cmsgpack.unpack('\\193')", "Bad data format in input."),
            ("return table.concat({cmsgpack.unpack('\\196\\1a\\208\\128\\255')}, ' ')", "a -128 -1"),
            (
                &hex("cmsgpack.pack(-2^63, 2^63, -1/math.huge, nil, {[2] = 1})"),
                "d38000000000000000ca5f00000000c0810201",
            ),
            (
                "return select(2, pcall(cmsgpack.unpack, '\\129\\192\\1'))",
                "user_script:1: table index is nil",
            ),
            ("local s = ('x'):rep(6e6) pcall(cmsgpack.pack, s, s, s)", "16 MiB for the result of cmsgpack"),
            ("pcall(cmsgpack.unpack, ('\\144'):rep(4e6))", "for its memory"),
            (
                "local a, m = {}, {} for i = 1, 7e4 do a[i], m[-i] = i, i end \
                 a, m = cmsgpack.unpack(cmsgpack.pack(a, m)) return #a .. m[-7e4]",
                "7000070000",
            ),
            (&hex("struct.pack('>i3<Hc2s', -2, 258, 'abc', 'd')"), "<fffffe020161626400>"),
            (&format!("return table.concat({{{fields}}}, ' ')"), "-2 255 a bc -7 0.5 22"),
            ("return struct.unpack('i', 'abc')", "data string too short"),
            ("return bit.tohex(bit.rol(bit.bnot(1), 33), -4) .. bit.arshift(-8, 1)", "FFFD-4"),
        ],
    );
}

#[test]
fn cache_is_bounded_and_evicts_unused_scripts_of_eval_first() {
    let scripts = scripts();
    let add = |text: String, origin| scripts.add(text.as_bytes(), origin, UNMETERED).unwrap().sha.to_string();
    let is_cached = |name: &str| scripts.find(name.as_bytes()).is_ok();
    let loaded = add("return 'loaded'".into(), Origin::Load);
    let [used, unused] = ["used", "unused"].map(|name| add(format!("return '{name}'"), Origin::Eval));
    for number in 0..SCRIPTS_MAX {
        add(format!("return {number}"), Origin::Eval);
        assert!(is_cached(&used));
    }
    assert_eq!((is_cached(&loaded), is_cached(&unused), scripts.cached().0), (true, false, SCRIPTS_MAX));
    for number in 0..TEXT_BYTES_MAX / 60_000 + 1 {
        add(format!("return {number:60000}"), Origin::Load);
        assert!(scripts.cached().1 <= TEXT_BYTES_MAX);
    }
    assert!(!is_cached(&loaded));

    assert!(outcome(&scripts, "return (", AMPLE).starts_with("ERR Error compiling script"));
    assert!(!is_cached(&sha(b"return (").to_string()));
    assert!(!is_cached(&format!("a{}a", "é".repeat(19))));
}

#[test]
fn user_who_floods_the_cache_evicts_only_its_own_scripts() {
    let scripts = scripts();
    let other = scripts.add(b"return 'other'", Origin::Eval, 1).unwrap().sha.to_string();
    for number in 0..SCRIPTS_MAX {
        scripts.add(format!("return {number}").as_bytes(), Origin::Load, 2).unwrap();
    }
    assert!(scripts.find(other.as_bytes()).is_ok() && scripts.cached().0 < SCRIPTS_MAX / 2);
}

#[test]
fn script_ends_when_its_user_has_lost_access() {
    let args = ["eval", "while true do end", "0"].map(Bytes::from);
    let eval = scripts().prepare(&Caller::without_rights(), &args, NamedBy::Text, Mode::ReadWrite).unwrap();
    let result = eval.run(&mut Overlay::new(1));
    assert!(
        matches!(&result, Err(Stop::Abort(Value::Error(text))) if text.starts_with(b"NOAUTH")),
        "{result:?}"
    );
}

#[test]
fn killed_script_does_not_start_again() {
    let scripts = scripts();
    let eval = scripts.eval(&["eval", "while true do end", "0"].map(Bytes::from));
    std::thread::scope(|scope| {
        scope.spawn(|| eval.run(&mut Overlay::new(1)));
        while !scripts.kill(&Caller::unrestricted()) {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    assert!(matches!(eval.run(&mut Overlay::new(1)), Err(Stop::Abort(reply)) if reply == killed()));
}

#[test]
fn receivers_are_counted_unless_the_script_cannot_see_them() {
    for (script, may_use) in [
        ("if redis.call('del', k) then f(); redis.call(ARGV[1], c, 1); end", false),
        ("local rcall = redis.call\nlocal n = rcall('LLEN', k) -- return\nrcall('PUBLISH', c, n)", false),
        ("local rcall = redis.call return -- why\n rcall('SPUBLISH', c, 1)", true),
        ("local n = server.pcall(ARGV[1], c, 1)", true),
        ("return redis.call('pub' .. 'lish', c, 1)", true),
        ("return redis.call('publis\\104', c, 1)", true),
        ("return {1; redis.call('publish', c, 1)}", true),
        ("return pcall(redis.call, 'publish', c, 1)", true),
        ("return redis['call']('publish', c, 1)", true),
    ] {
        assert_eq!(dialect::may_use_receivers(script.as_bytes()), may_use, "{script}");
    }
}
