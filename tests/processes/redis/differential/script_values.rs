//! Generated Lua expressions have the same values as on Redis. One that fails there may mean anything here.

use catstore_harness::redis_client::{Redis, Value, current_redis, start_redis_server};
use catstore_harness::{Cluster, Rng};

/// Describes values exactly, whatever the order of `pairs` is, and without converting a number implicitly.
const SHOW: &str = r"
local function show(value)
    if type(value) == 'number' then return value ~= value and 'nan' or string.format('%.17g', value) end
    if type(value) == 'string' then return '<' .. value .. '>' end
    if type(value) ~= 'table' then return value == true and 'true' or value == false and 'false' or type(value) end
    local entries = {}
    for key, element in pairs(value) do entries[#entries + 1] = show(key) .. '=' .. show(element) end
    table.sort(entries)
    return '{' .. table.concat(entries, ',') .. '}'
end
local function describe(succeeded, ...)
    return succeeded and select('#', ...) .. show({...})
end
-- Lua 5.1 mixes up the constants 0 and -0 when it compiles.
local function same(value) return value end
local function all(iterator)
    local found = {}
    for first, second in iterator do found[#found + 1] = {first, second} end
    return found
end
local function after(change, list, ...) return {change(list, ...)}, list end
local function with(option, value, default, convert, input)
    local settings = {option(unpack(value))}
    local succeeded, output = pcall(convert, input)
    option(unpack(default))
    return settings, succeeded and output
end
local function ranked(count, modulus)
    local list = {}
    for index = 1, count do list[index] = {index * 7 % modulus, index} end
    table.sort(list, function(left, right) return left[1] < right[1] end)
    return list
end
";

/// `$X` stands for one of the choices of `X`, which are separated by ` ; `.
const GRAMMAR: &[(char, &str)] = &[
    (
        'N',
        "$I ; $I ; 0.1 ; 0.3 ; (-0.5) ; 2.5 ; 1/3 ; 1e14 ; 1e15 ; 123456789012345 ; 99999999999999 ; 1e-5 \
        ; 2^31 ; (-2^31) ; 2^32+5 \
         ; 2^53 ; 1700000000123456 ; 1e18 ; 5e-324 ; 0xff ; 3.14159e3 ; ($N+$N) ; (same($N)*$I) \
         ; (same($N)/$P) ; ($N%$P) ; (0-($N))",
    ),
    (
        'X',
        "$N ; $N ; $N ; 1e100 ; 1/0 ; -1/0 ; -same(0) ; 2^63 ; 2^64 ; ($N-$N) ; (same($N)^$N) ; ($N%$N) ; $D",
    ),
    ('I', "0 ; 1 ; 2 ; 3 ; 5 ; 7 ; 12 ; 100 ; 255 ; 256 ; 70000 ; (-1) ; (-2) ; (-4) ; (-200)"),
    ('P', "1 ; 2 ; 3 ; 7 ; 10 ; 16 ; 36"),
    ('J', "$I ; $I ; $P ; 1.7 ; -1.7 ; '2' ; nil"),
    ('H', "$J ; $J ; 2^31 ; -2^40"),
    (
        'D',
        "'10' ; '0x1F' ; ' 5 ' ; '1e2' ; '.5' ; '5.' ; '-0' ; '0.10' ; '1e' ; 'inf' ; 'nan' ; '0b1' ; '1_0' \
        ; '0x1p4' ; '-0x10' ; 'z' ; '7\\0' ; ''",
    ),
    (
        'S',
        r#"'' ; 'a' ; 'abc' ; 'hello world' ; 'a.b-c' ; 'Key:12:g' ; ' x ' ; '(a(b))' ; 'a\0b' ; '\200\255' ; '"\\/\n\r\127' ; '%d' ; '^a$$' ; 'aaa' ; $D ; (($S)..($S)) ; $N"#,
    ),
    (
        'A',
        "a ; b ; g ; . ; %a ; %d ; %s ; %w ; %p ; %l ; %u ; %x ; %c ; %z ; %S ; %W ; %Z ; %g ; %G ; %. ; %% \
         ; [a-c] ; [^a] ; [%d:] ; [%g] ; []a] ; [a-] ; \\0",
    ),
    ('Q', "$A ; $A ; $A* ; $A+ ; $A- ; $A? ; ($A+) ; ($A*) ; () ; %b() ; %f[%w] ; ($A)%1"),
    ('R', "'$Q' ; '$Q$Q' ; '$Q$Q$Q' ; '^$Q' ; '$Q$$' ; '^$Q$Q$$' ; ''"),
    (
        'B',
        "'x' ; '' ; '%0%0' ; '<%1>' ; '%%' ; '%-' ; '%a%' ; $N ; {a=1.5,b=false} ; string.upper \
        ; function(x) return #x/3 end",
    ),
    (
        'F',
        "%d ; %5d ; %-5d| ; %05d ; %+d ; %i ; %u ; %x ; %#X ; %o ; %f ; %.2f ; %10.3f ; %.0f ; %e ; %g \
        ; %.3g ; %.14g ; %G ; %s ; %5s ; %.3s ; %q",
    ),
    (
        'V',
        "$X ; $S ; true ; false ; {} ; {$V} ; {$V,$V} ; {k=$V} ; {[$P]=$V} ; {[1.5]=$V} ; {$V,nil,$V} ; cjson.null",
    ),
    ('L', "{} ; {$N} ; {$N,$S} ; {'a','b','c'} ; {3,1,2,$N,$N}"),
    (
        'E',
        r#"1 ; -0 ; 1.5e3 ; 12345678901234567890 ; 1e999 ; +1 ; 01 ; 1. ; -.5 ; inf ; -Infinity ; NaN ; null ; true ; "a" ; "\u00e9\ud83d\ude00\u0000" ; "\/\n" ; [] ; {} ; [$E, $E] ; {"k":$E} ; {"k":$E,"k":$E} ;  $E "#,
    ),
    ('T', "b ; B ; h ; H ; i ; I ; l ; L ; i3 ; I1 ; i8 ; I12 ; T ; f ; d ; x$T ; >$T ; <$T ; !4x$T ; !x$T"),
    ('O', "band ; bor ; bxor ; lshift ; rshift ; arshift ; rol ; ror ; tohex ; tobit ; bnot ; bswap"),
    ('M', "floor ; ceil ; abs ; sqrt ; modf ; frexp ; log ; log10 ; exp ; deg ; rad ; sin ; atan"),
    ('W', "fmod ; pow ; max ; min ; atan2 ; mod"),
];

const EXPRESSIONS: &str = "tostring($X) ; ($X)..'' ; 'k:'..($X)..':'..($X) ; $X ; $X<$X, $X==$X \
; math.$M($X) ; math.log($X,$P) ; math.$W($X,$X) ; math.ldexp($X,$I) \
    ; tonumber($S) ; tonumber($S,$P) ; redis.sha1hex($S) ; redis.call('ECHO',$X) \
    ; redis.call('ECHO',$N/$P/$P*10^($I/$P)) ; table.concat($L,$S) ; table.concat($L,',',$J,$J) \
    ; string.format('$F',$N) ; string.format('$F and $F',$N,$S) ; string.format('%c%5c',$I,$I) \
    ; string.len($S), string.upper($S), string.reverse($S) \
    ; string.sub($S,$H,$H) ; string.byte($S,$H,$H) ; string.char($P,$J) ; string.rep($S,$P-2) ; ($S)..''<($S)..'' \
    ; string.find($S,$R) ; string.find($S,$R,$J) ; string.find($S,$S,$J,true) ; string.match($S,$R,$J) \
    ; all(string.gmatch($S,$R)) \
    ; string.gsub($S,$R,$B) ; string.gsub($S,$R,$B,$J) \
    ; select($J,1,2,3) ; unpack($L,$P-2,$P) ; after(table.insert,$L,$J,'x') ; after(table.remove,$L,$J) \
    ; after(table.remove,$L) ; table.maxn($V) \
    ; #{$V,nil,$V}, #{$V,nil} ; ranked($P*3,$P) \
    ; math.randomseed($I), math.random(), math.random($P), math.random($I,300) \
    ; cjson.encode($V) ; cjson.decode([==[$E]==]) ; cjson.decode(cjson.encode($V)) \
    ; with(cjson.encode_invalid_numbers,{'null'},{false},cjson.encode,$V) \
    ; with(cjson.encode_invalid_numbers,{true},{false},cjson.encode,$V) \
    ; with(cjson.encode_sparse_array,{true,$P-1,$P},{false,2,10},cjson.encode,$V) \
    ; with(cjson.encode_number_precision,{$P},{14},cjson.encode,$V) \
    ; with(cjson.decode_invalid_numbers,{false},{true},cjson.decode,[==[$E]==]) \
    ; string.format('%%$F\\0%s',$N,string.rep($S,$I)) \
    ; cmsgpack.pack($V,$V) ; cmsgpack.unpack(cmsgpack.pack($V,$V)) ; cmsgpack.unpack($S) \
    ; cmsgpack.unpack_one(cmsgpack.pack($V,$V),$P-1) \
    ; cmsgpack.unpack_limit(cmsgpack.pack($V,$V,$V),$P-1,0) \
    ; struct.pack('$T$T',math.min($N,1e18),math.min($N,1e18)) ; struct.pack('sc0c2',$S,$S,$S) \
    ; struct.unpack('$T$T',string.rep(($S)..'\\129',9),$J) ; struct.size('$T$T') \
    ; struct.unpack('Bc0s','\\2'..($S)..'\\0\\0\\0') ; bit.$O($X,$X) ; bit.$O($N)";

fn expand(rng: &mut Rng, choices: &str) -> String {
    let choices: Vec<&str> = choices.split(" ; ").collect();
    let mut rest = choices[rng.below(choices.len() as u64) as usize].chars();
    let mut text = String::new();
    while let Some(character) = rest.next() {
        let name = if character == '$' { rest.next() } else { None };
        match GRAMMAR.iter().find(|(known, _)| Some(*known) == name) {
            Some((_, choices)) => text += &expand(rng, choices),
            None => text.push(character),
        }
    }
    text.replace("--", "- -")
}

fn evaluate(server: &mut Redis, expressions: &[String]) -> Vec<Value> {
    let calls = expressions
        .iter()
        .map(|expression| format!("describe(pcall(function() return {expression} end)),\n"));
    let script = format!("{SHOW} return {{ {} }}", calls.collect::<String>());
    match server.call(&["EVAL", &script, "0"]) {
        Value::Array(values) => values,
        reply => panic!("{reply:?} for {script}"),
    }
}

fn differences(expressions: impl IntoIterator<Item = String>) -> Vec<String> {
    let Some(program) = current_redis() else { return Vec::new() };
    let cluster = Cluster::start_with(&["--max-transaction-time", "60s"]);
    let (_redis, port) = start_redis_server(&cluster.env, &program, &["--locale-collate", "C"]);
    let mut servers = [cluster.server.port, port].map(|port| Redis::connect(port).unwrap());
    let mut differences = Vec::new();
    for batch in Vec::from_iter(expressions).chunks(50) {
        let [ours, theirs] = servers.each_mut().map(|server| evaluate(server, batch));
        assert_eq!((ours.len(), theirs.len()), (batch.len(), batch.len()));
        for ((expression, ours), theirs) in batch.iter().zip(ours).zip(theirs) {
            if theirs != Value::Nil && ours != theirs {
                differences.push(format!(
                    "{expression}: {:.150?}, but Redis has {:.150?}",
                    ours.text(),
                    theirs.text()
                ));
            }
        }
    }
    differences
}

#[test]
#[ignore = "make test-all"]
fn generated_expressions_have_the_same_values_as_on_redis() {
    let count = std::env::var("CATSTORE_DIFFERENTIAL_STEPS").map_or(10_000, |steps| steps.parse().unwrap());
    let mut rng = Rng::from_env();
    let mut differences = differences((0..count).map(|_| expand(&mut rng, EXPRESSIONS)));
    differences.sort();
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}
