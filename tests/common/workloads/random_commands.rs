//! Generates random Redis commands, valid and invalid, on a few keys of every type.

use crate::Rng;

/// Command templates. `a|b` is a choice, and a leading `?` makes an item optional. `+` joins arguments within
/// an item, and `;` separates commands. See [`argument`] for the `$` placeholders.
const COMMANDS: &[&str] = &[
    "APPEND $key $value",
    "COPY $key $key ?DB+$db ?REPLACE",
    "DECR|INCR $key",
    "DECRBY|INCRBY $key $integer",
    "DEL|UNLINK|EXISTS|TOUCH|MGET $key ?$key ?$key",
    "EXPIRE|PEXPIRE $key $ttl",
    "EXPIREAT $key $time ?NX|XX ?GT|LT",
    "PEXPIREAT $key 1|4000000000000|4100000000000|x ?NX|XX|GT|LT",
    "EXPIRETIME|PEXPIRETIME|TTL|PTTL|TYPE|STRLEN|PERSIST $key",
    "GET $key",
    "GET|GETDEL $key",
    "GETEX $key ?EX+$ttl|EXAT+$time|PERSIST",
    "GETRANGE|SUBSTR $key $index $index",
    "GETSET|SETNX $key $value",
    // Keep the value of the key `float` small: Redis rounds to a `long double`, whose precision depends on the CPU.
    "INCRBYFLOAT float $float",
    "SET float 0|7|1.5|1e2|007|cat ?EX+$ttl",
    "MSET|MSETNX $key $value ?$key+$value ?$key+$value",
    "MSETEX 1+$key+$value|2+$key+$value+$key+$value|2+$key+$value|0+$key+$value ?NX|XX \
     ?EX+$ttl|PXAT+4000000000000|KEEPTTL",
    "DELEX $key IFEQ|IFNE $value",
    "SET $key $value IFEQ|IFNE $value ?GET ?EX+10000000|KEEPTTL|IFNE+$value",
    "RENAME|RENAMENX $key $key",
    "SET $key $value",
    "SET $key $value ?NX|XX ?GET ?EX+$ttl|PX+$ttl|EXAT+$time|KEEPTTL ?NX|KEEPTTL",
    "SETEX|PSETEX $key $ttl $value",
    "SETRANGE $key $index $value",
    "MOVE $key $db",
    "OBJECT ENCODING|REFCOUNT|IDLETIME missing",
    "ECHO|PING $value",
    "TIME",
    "PUBLISH $channel $value",
    "PUBLISH|SPUBLISH $channel $value",
    "LCS $key $key ?LEN|IDX|IDX ?MINMATCHLEN+2|MINMATCHLEN+-1 ?WITHMATCHLEN",
];
const HASH_COMMANDS: &[&str] = &[
    "HSET|HMSET $hash $member $value ?$member+$value ?$member+$value ?$member",
    "HSET|HSETNX $hash $member $value",
    "HDEL|HMGET $hash $member ?$member ?$member",
    "HGET|HEXISTS|HSTRLEN $hash $member",
    "HINCRBY $hash $member $integer",
    "HINCRBYFLOAT $hash float $float",
    "HSET $hash float 0|7|1.5|1e2|007|cat",
    "HLEN|HGETALL|HKEYS|HVALS|TYPE|PERSIST $hash",
    "HRANDFIELD $hash 0|2|-3|1000|x|-9223372036854775808 ?WITHVALUES|x",
    "HRANDFIELD $hash",
    "HSCAN $hash 0 COUNT 1000 ?MATCH+*|MATCH+?|MATCH+[a1]* ?NOVALUES",
    "HEXPIRE|HPEXPIRE $hash $ttl ?NX|XX FIELDS 1+$member|2+$member+$member|3+a+b+1",
    "HEXPIREAT $hash $time|1 ?NX|XX|GT|LT FIELDS 1+$member|2+$member+$member",
    "HPEXPIREAT $hash 4000000000000|4100000000000 ?GT|LT FIELDS 1+$member|2+$member|0+a",
    "HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST|HGETDEL $hash FIELDS 1+$member|3+$member+a+b|2+$member",
    "HGETEX $hash ?EX+$ttl|PX+$ttl|EXAT+$time|PERSIST FIELDS 1+$member|2+$member+$member",
    "HSETEX $hash ?FNX|FXX ?EX+$ttl|EXAT+4000000000|EXAT+x|KEEPTTL FIELDS \
     1+$member+$value|2+$member+$value+$member+$value",
    "HEXPIREAT $hash $time ?NX|GT FIELDS 1+$member|2+$member+NX NX|XX|GT|LT|x",
    "HGETEX $hash ?PERSIST FIELDS 1+$member|2+$member+EX EXAT+$time|PERSIST|EX",
    "HSETEX $hash ?FNX|KEEPTTL FIELDS 1 $member $value EXAT+$time|KEEPTTL|FXX ?FNX",
    // Nobody watches this key. In Redis, a hash that is created and deleted at once aborts a transaction.
    "HSETEX h0 ?FNX|FXX EXAT+$time|PXAT+1 FIELDS 1+$member+$value|2+$member+$value+$member+$value",
    "COPY|RENAME|RENAMENX $hash $hash",
    "MOVE $hash $db",
    "EXPIRE $hash $ttl",
];
/// Random members are popped only from a temporary copy of a set, so that both servers keep the same data.
const SET_COMMANDS: &[&str] = &[
    "SADD $set $member ?$member ?$member+$member",
    "SADD|SREM|SMISMEMBER $set $member ?$member ?$member",
    "SISMEMBER $set $member",
    "SCARD|SMEMBERS|TYPE $set",
    "SMOVE $set $set $member",
    "SPOP|SRANDMEMBER $set 0|1000|x ?x",
    "SRANDMEMBER $set ?2|-3",
    "SUNIONSTORE random $set ; SPOP random ?1|2|-1 ; SCARD random ; DEL random",
    "SSCAN $set 0 COUNT 1000 ?MATCH+*|MATCH+?|MATCH+[a1]*",
    "SUNION|SINTER|SDIFF $set ?$set ?$set",
    "SUNIONSTORE|SINTERSTORE|SDIFFSTORE $set $set ?$set ?$set",
    "SINTERCARD 2|2|2|0|3 $set $set ?LIMIT+$index",
    "COPY|RENAME $set $set",
    "MOVE $set $db",
];
/// The timeouts of blocking commands are short, because nothing is pushed while they wait.
const LIST_COMMANDS: &[&str] = &[
    "LPUSH|RPUSH $list $element $element $element ?$value ?$element+$element+$element",
    "LPUSH|RPUSH|LPUSHX|RPUSHX $list $element ?$element",
    "LPOP|RPOP $list ?$rank",
    "LMPOP 2|2|2|0|3 $list $list LEFT|RIGHT ?COUNT+$rank",
    "LMOVE $list $list LEFT|RIGHT LEFT|RIGHT|RIGHT|x",
    "RPOPLPUSH $list $list",
    "BLPOP|BRPOP|BRPOPLPUSH $list $list $timeout",
    "BLMOVE $list $list LEFT|RIGHT LEFT|RIGHT $timeout",
    "BLMPOP $timeout 2 $list $list LEFT|RIGHT ?COUNT+$rank",
    "LLEN|TYPE $list",
    "LINDEX $list $rank",
    "LSET $list $rank $value",
    "LRANGE|LRANGE|LTRIM $list $rank $rank",
    "LINSERT $list BEFORE|AFTER|AFTER|x $element $value",
    "LREM $list $rank $element",
    "LPOS $list $element ?RANK+$rank ?COUNT+$rank ?MAXLEN+$rank",
    "COPY|RENAME $list $list",
];
/// Lexicographic ranges are defined only if all scores are equal, as they are in the key `lex`.
const SORTED_SET_COMMANDS: &[&str] = &[
    "ZADD $zset $score $name $score $name $score $name ?$score+$name+$score+$name",
    "ZADD $zset ?NX|XX ?GT|LT ?CH ?INCR $score $name ?$score+$name",
    "ZINCRBY $zset $score $name",
    "ZREM|ZMSCORE $zset $name ?$name",
    "ZSCORE|ZRANK|ZREVRANK $zset $name ?WITHSCORE",
    "ZCARD|TYPE $zset",
    "ZPOPMIN|ZPOPMAX $zset ?$rank",
    "ZMPOP 2|2|2|0|3 $zset $zset MIN|MAX ?COUNT+$rank",
    "BZPOPMIN|BZPOPMAX $zset $zset $timeout",
    "BZMPOP $timeout 2 $zset $zset MIN|MAX ?COUNT+$rank",
    "ZCOUNT|ZCOUNT|ZREMRANGEBYSCORE $zset $bound $bound",
    "ZRANGE|ZREVRANGE|ZREMRANGEBYRANK $zset $rank $rank ?WITHSCORES|REV|LIMIT+1+-1|LIMIT+0+1",
    "ZRANGEBYSCORE|ZREVRANGEBYSCORE $zset $bound $bound ?WITHSCORES ?LIMIT+$rank+$rank",
    "ZRANGE|ZRANGESTORE+$zset $zset $bound $bound BYSCORE ?REV ?LIMIT+$rank+$rank ?WITHSCORES",
    "ZRANGESTORE $zset $zset $rank $rank ?REV",
    "ZADD lex 0 $name 0 $name",
    "ZLEXCOUNT|ZREMRANGEBYLEX|ZRANGEBYLEX|ZREVRANGEBYLEX lex $lex $lex",
    "ZRANGE|ZRANGESTORE+$zset lex $lex $lex BYLEX ?REV ?LIMIT+$rank+$rank",
    "ZUNION|ZINTER|ZDIFF 2|2|2|0|3 $zset $zset|$set ?WEIGHTS+$score+$score ?AGGREGATE+MIN|AGGREGATE+MAX ?WITHSCORES",
    "ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE $zset 2 $zset $zset|$set ?WEIGHTS+2+0.1|WEIGHTS+inf+3 ?AGGREGATE+MAX",
    "ZINTERCARD 2 $zset $zset|$set ?LIMIT+$rank",
    "ZRANDMEMBER $zset 0|2|-3|1000|x ?WITHSCORES|x",
    "ZRANDMEMBER $zset",
    "ZSCAN $zset 0 COUNT 1000 ?MATCH+*|MATCH+?",
    "COPY|RENAME $zset $zset",
];
/// IDs are explicit, and trimming is exact. Consumer groups are created only on `$log` keys, which are never
/// watched.
const STREAM_COMMANDS: &[&str] = &[
    "XADD $stream ?NOMKSTREAM ?KEEPREF|DELREF|ACKED ?MAXLEN+$index|MINID+=+$id|MAXLEN+5|LIMIT+$index \
     $id|3-* a $value ?b+$value|b",
    "XADD $log 1-*|2-*|2-* a $value",
    "XADD $log 1-*|2-*|2-* a b",
    "XADD random * a $value ; XRANGE random - 99999999999999 ; DEL random",
    "XREAD BLOCK 1|-1|x STREAMS $stream $id|$",
    "XREADGROUP GROUP $group $group BLOCK 1 STREAMS $log >|0",
    "XRANGE|XREVRANGE $stream $edge $edge ?COUNT+$index",
    "XLEN|XLEN|TYPE|DEL $stream",
    "XDEL $stream $id ?$id ?$id",
    "XTRIM $stream MAXLEN+$index|MINID+$id ?LIMIT+$index",
    "XTRIM $log MAXLEN+$index|MINID+$id KEEPREF|DELREF|ACKED|ACKED|ACKED+ACKED",
    "XDELEX $stream ?KEEPREF|DELREF|ACKED IDS 1+$id|3+$id+$id+$id|2+$id|0+$id ?DELREF|ACKED",
    "XACKDEL $stream $group ?KEEPREF|DELREF|ACKED IDS 1+$id|3+$id+$id+$id ?DELREF|ACKED",
    "XSETID $log $id ?ENTRIESADDED+9000|ENTRIESADDED+-1 ?MAXDELETEDID+$id",
    "XREAD ?COUNT+$index STREAMS $stream+$id|$stream+$|$stream+$last|$stream+$stream+$id+$id|$stream+>|$stream",
    "XGROUP CREATE $log $group 0|0|$|$id ?MKSTREAM ?ENTRIESREAD+0|ENTRIESREAD+$index|ENTRIESREAD+9999",
    "XGROUP SETID $log $group $id ENTRIESREAD -2|-1|2|9999",
    "XGROUP SETID+$stream+$group+$edge|DESTROY+$stream+$group|CREATECONSUMER+$stream+$group+$group|\
     DELCONSUMER+$stream+$group+$group",
    "XREADGROUP GROUP $group $group ?COUNT+$index ?NOACK STREAMS $stream+>|$log+$log+>+$id|$stream+0|$stream+$id",
    "XREADGROUP GROUP $group $group STREAMS $log >",
    "XACK $stream $group $id ?$id ?$id",
    "XPENDING $stream $group ?-+$edge+10",
    "XPENDING $stream $group ?IDLE+9000000 $edge $edge $index ?$group",
    "XCLAIM $stream $group $group 0|0|9000000 $id ?$id ?IDLE+20000000|TIME+5 ?RETRYCOUNT+$index ?FORCE \
     ?JUSTID ?LASTID+$id",
    "XAUTOCLAIM $stream $group $group 0|0|9000000 $edge ?COUNT+$index ?JUSTID",
    "XINFO STREAM+$stream|STREAM+$stream+FULL|STREAM+$stream+FULL+COUNT+$index|GROUPS+$stream|CONSUMERS+$stream+$group",
];
/// The offsets straddle block boundaries.
const BITMAP_COMMANDS: &[&str] = &[
    "SETBIT $bitmap $bit 0|1|1|2",
    "GETBIT $bitmap $bit",
    "SETRANGE $bitmap 0|1020|4095|9000|536870912 $value",
    "APPEND $bitmap $value",
    "GET|STRLEN|BITCOUNT|DEL $bitmap",
    "GETRANGE $bitmap $index|$bit $index|$bit",
    "BITCOUNT $bitmap $index|$bit $index|$bit ?BIT|BYTE",
    "BITPOS $bitmap 0|1 ?$index|$bit ?$index|$bit ?BIT|BYTE",
    "BITOP AND|OR|XOR|NOT $bitmap $bitmap ?$bitmap ?$bitmap",
    "BITFIELD $bitmap ?OVERFLOW+SAT SET|INCRBY $width $bit|#1023 -3|100|70000 ?GET+$width+$bit",
    "BITFIELD b0 OVERFLOW FAIL|SAT|WRAP INCRBY $width $bit -3|100|70000 ?SET+u8+$bit+$integer",
    "BITFIELD_RO $bitmap ?GET+$width+$bit ?GET+$width+#2|SET+u8+0+1",
    "COPY|RENAME $bitmap $bitmap",
];
/// The order of equal elements is unspecified if they are sorted as text by other keys, and so is that of a set that is
/// not sorted. Neither is used, nor is an empty weight, which Redis 8 rejects. Each server restores only its
/// own dumps, because the encodings differ.
const DERIVED_COMMANDS: &[&str] = &[
    "SORT|SORT_RO $list|$set|$zset ALPHA ?DESC ?LIMIT+$rank+$rank ?GET+#|GET+k*|GET+h*->a ?STORE+$list",
    "DEL numbers ; RPUSH numbers 1 2 10 $integer ; MSET w1 $integer w2 1.5 ; HSET w10 f $integer ; \
     SORT numbers ?BY+w*|BY+w*->f ?DESC ?LIMIT+$rank+$rank ?GET+k*+GET+# ?STORE+$list",
    "DEL kept ; ZADD kept 3 a 1 b 2 c ; ZSCAN kept 0 ; SORT kept BY nosort ?DESC ?LIMIT+$rank+$rank ?GET+#",
    "PFADD $sketch ?$value ?$long ?$long",
    "PFADD $sketch ~$count",
    "PFCOUNT $sketch ?$sketch|$key",
    "PFMERGE $sketch ?$sketch ?$sketch|$list",
    "GEOADD $geo ?NX|XX ?CH 13.361389+38.115556+a|15.087269+37.502669+b|-179.9+-84+c \
     ?179.99+0.5+d|181+0+e|12.7+38.7+ab",
    "GEOPOS|GEOHASH $geo ?$name ?$name",
    "GEODIST $geo $name $name ?$unit",
    "GEORADIUS|GEORADIUS_RO $geo 15+37|-180+0 $distance $unit ?WITHCOORD ?WITHDIST ?WITHHASH ?COUNT+$rank \
     ?ANY ?ASC|DESC",
    "GEORADIUSBYMEMBER g0 a 200|30000 km ?DESC ?STORE+{t}g1|STOREDIST+distances",
    "GEORADIUSBYMEMBER_RO $geo $name 200|30000 km ?WITHDIST",
    "GEOSEARCH $geo FROMLONLAT 15 37 BYRADIUS|BYBOX+400 $distance $unit ?ASC ?WITHCOORD+WITHDIST",
    "GEOSEARCH $geo FROMMEMBER b BYRADIUS|BYBOX+400 100|15000 km ?DESC",
    "GEOSEARCHSTORE {t}g1 g0 FROMLONLAT 15 37 BYRADIUS $distance km ?COUNT+2",
    "DUMP missing",
    "RESTORE|RESTORE-ASKING $key 0|5000|-5|x $value ?REPLACE ?IDLETIME+$index|FREQ+$index",
    "EVAL $copy 2 $key+$key|$hash+$hash|$set+$set|$list+$list|$zset+$zset|$log+$log|$bitmap+$bitmap|$sketch+$sketch",
];
/// `$script` passes its arguments to a command. The other scripts use tabs as whitespace, because templates are
/// split on spaces.
const SCRIPT_COMMANDS: &[&str] = &[
    "EVAL|EVAL_RO $script 0 GET|INCR|DEL|TYPE|STRLEN|NOSUCHCOMMAND|MULTI $key",
    "EVAL $script 0 SET|APPEND|ECHO $key $value",
    "EVAL $script 0 HSET|HINCRBY $hash $member $integer",
    "EVAL $script 0 RPUSH|LPOP $list ?1|2",
    "EVAL $script 0 ZADD|ZINCRBY $zset $score a|b",
    "EVAL $script 0 ZRANGE $zset 0 -1 ?WITHSCORES",
    "EVAL return{KEYS,ARGV} 0|1|2|-1|x $key ?$value",
    "EVAL redis.call('append',KEYS[1],'x')return\tredis.call('incr',KEYS[1]) 1 $key",
    "EVAL return\tredis[ARGV[1]](ARGV[2]) 0 error_reply|status_reply|sha1hex $value",
    "EVAL return\tredis.call('echo',tonumber(ARGV[1])/3) 0 0|1|-3|1e20|0.0001|7205759403792793",
    "EVAL return{cjson.encode({ARGV,ARGV[2]/7}),cmsgpack.pack(ARGV,ARGV[2]/2)} 0 $value 1|-300|1e17",
    "EVAL return{struct.pack(ARGV[1],7,-2),bit.tohex(bit.ror(ARGV[2],3))} 0 >hi3|<!bd|Bf|c1s 5|-1|1e10",
    "EVAL redis.setresp(ARGV[1])return{true,false,{double=1.5},{big_number='12'},{map={a=1}},{set={b=1}}} 0 2|3",
    "EVALSHA|EVALSHA_RO ffffffffffffffffffffffffffffffffffffffff 0",
    "SCRIPT FLUSH|LOAD+return(1)|LOAD+return(2)|EXISTS+$digest+x",
    "EVALSHA|EVALSHA_RO $digest 0",
    "EVAL $script 0 DBSIZE|SCAN+0+MATCH+k0+COUNT+1000",
    "EVAL redis.call('select',ARGV[1])return(redis.call(ARGV[2],KEYS[1])) 1 $key $db GET|INCR|DEL",
    "FUNCTION LOAD ?REPLACE|x $library",
    "FUNCTION LOAD REPLACE $library ; FCALL|FCALL_RO run|RUN|read 0 GET|INCR|DEL|NOSUCHCOMMAND|FCALL $key",
    "FCALL|FCALL_RO echo|missing 0|1 $key ?$value",
    "FUNCTION DELETE+one|DELETE+two|DELETE+ONE|FLUSH|FLUSH+x|STATS|KILL|RESTORE+x|RESTORE+x+y",
    "FUNCTION LIST ?WITHCODE|x ?LIBRARYNAME+T*|LIBRARYNAME",
];
/// Commands for collections that grow past every threshold: packing, the levels of a tree, overflow rows, background
/// deletion, moving members, long transactions and streamed replies. A leading `~` repeats an item.
pub const LARGE_COMMANDS: &[&str] = &[
    "LPUSH|RPUSH l ~$blob",
    "LPUSH|RPUSH l ~$element",
    "LPOP|RPOP l $count",
    "LINDEX l $position ; LSET l $position $blob ; LLEN l",
    "LINSERT l BEFORE|AFTER $long $blob",
    "LREM l $position $element",
    "LPOS l $element RANK $count COUNT $count",
    "LRANGE l $position $position ; LRANGE l 0 -1",
    "LTRIM l $count -1|-2|-100|-900",
    "ZADD z ~$position+$long",
    "ZADD z GT|NX|CH ~$position+$long",
    "ZADD lex ~0+$long",
    "ZREM|ZMSCORE z ~$long",
    "ZRANK|ZREVRANK z|lex $long ; ZCOUNT z $position $position ; ZRANGE z 0 -1 WITHSCORES",
    "ZRANGE z $position $position ?BYSCORE ?REV ?WITHSCORES",
    "ZRANGEBYSCORE|ZREVRANGEBYSCORE z $position $position LIMIT $count $count",
    "ZREMRANGEBYRANK|ZREMRANGEBYSCORE z $position $position",
    "ZLEXCOUNT|ZRANGEBYLEX|ZREVRANGEBYLEX|ZREMRANGEBYLEX lex $between $between",
    "ZPOPMIN|ZPOPMAX z $count",
    "ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE z 2 z lex|s",
    "HSET h ~$long+$blob",
    "HDEL|HMGET h ~$long ; HLEN h ; HGETALL|HKEYS h",
    "SADD s ~$long",
    "SREM|SMISMEMBER s ~$long ; SMEMBERS s",
    "EVAL $churn 2 h s $count",
    "EVAL $append 1 x $count $blob ; XGROUP CREATE x g 0",
    "XREADGROUP GROUP g a|b COUNT $count STREAMS x > ; XPENDING x g",
    "XACK x g ~$entry ; XPENDING x g $entry + $count ?a",
    "XAUTOCLAIM x g a|b 0 $entry COUNT $count JUSTID",
    "XDEL x ~$entry ; XRANGE x - +",
    "XREVRANGE x $entry - COUNT $count ; XLEN x",
    "XTRIM x MAXLEN+$count|MINID+$entry",
    "XTRIM x MAXLEN+$count|MINID+$entry DELREF|ACKED ; XLEN x ; XPENDING x g",
    "XGROUP DELCONSUMER+x+g+a|DESTROY+x+g",
    "COPY l copy REPLACE ; RENAME copy l ; COPY z copy ; RENAME copy z ; COPY x copy ; RENAME copy x",
    "DEL l|z|h|s|x|lex|missing",
];
/// Each command is drawn from one of these lists.
pub const FAMILIES: &[&[&str]] = &[
    COMMANDS,
    HASH_COMMANDS,
    SET_COMMANDS,
    STREAM_COMMANDS,
    BITMAP_COMMANDS,
    LIST_COMMANDS,
    SORTED_SET_COMMANDS,
    SCRIPT_COMMANDS,
    DERIVED_COMMANDS,
];
/// Commands that are rejected before they are queued.
const INVALID_COMMANDS: &[&str] = &["GET", "NOSUCHCOMMAND $key", "SET $key"];
/// Commands that are only sent outside a transaction.
pub const KEYSPACE_COMMANDS: &[&str] = &[
    "DBSIZE|RANDOMKEY",
    "KEYS *|k[0-3]|?1",
    "SCAN 0 COUNT 1000 ?MATCH+k*|MATCH+?0 ?TYPE+string|TYPE+hash|TYPE+zset|TYPE+stream",
    "SELECT $db",
    "SELECT $db|255|x",
    "PUBSUB CHANNELS|CHANNELS+$pattern|NUMPAT|NUMSUB|NUMSUB+$channel+$channel|SHARDNUMSUB+$channel",
];
/// Commands sent on the subscriber connection. Each has exactly one reply.
pub const SUBSCRIBER_COMMANDS: &[&str] = &[
    "SUBSCRIBE|UNSUBSCRIBE|SSUBSCRIBE|SUNSUBSCRIBE $channel",
    "PSUBSCRIBE|PUNSUBSCRIBE $pattern",
    "PING ?$value",
    "GET missing",
];
pub const CONTROL_COMMANDS: &[&str] = &["UNWATCH|EXEC|DISCARD"];
pub const WATCH_COMMANDS: &[&str] = &["WATCH $key ?$key"];
pub const BEGIN_COMMANDS: &[&str] = &["MULTI"];
pub const FLUSH_COMMANDS: &[&str] = &[
    "FLUSHDB|FLUSHALL ?SYNC|ASYNC",
    "MULTI ; SET $key 1 ; MOVE $key $db ; FLUSHDB|FLUSHALL ; INCR $key ; RPUSH $list 1 ; EXEC",
    "EVAL redis.call('set',KEYS[1],1)redis.call(ARGV[1])return(redis.call('incr',KEYS[2])) 2 $key $key \
     FLUSHDB|FLUSHALL",
];
pub const KEYS: [&str; 6] = ["k0", "k1", "k2", "k3", "{t}4", "{t}5"];
pub const HASH_KEYS: [&str; 3] = ["h0", "{t}h1", "{t}h2"];
pub const SET_KEYS: [&str; 3] = ["s0", "{t}s1", "{t}s2"];
pub const LIST_KEYS: [&str; 3] = ["l0", "{t}l1", "{t}l2"];
pub const SORTED_SET_KEYS: [&str; 3] = ["z0", "{t}z1", "{t}z2"];
pub const STREAM_KEYS: [&str; 2] = ["x0", "x1"];
pub const BITMAP_KEYS: [&str; 3] = ["b0", "{t}b1", "{t}b2"];
pub const DATABASES: [&str; 2] = ["0", "1"];

pub type Command = Vec<String>;

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.below(choices.len() as u64) as usize]
}

/// Returns a number below 4,096. Each order of magnitude is about equally likely.
fn magnitude(rng: &mut Rng) -> u64 {
    let limit = 4 << rng.below(11);
    rng.below(limit)
}

fn argument(rng: &mut Rng, template: &str) -> String {
    match template {
        "$key" => pick(rng, &KEYS),
        "$hash" | "$set" if rng.below(8) == 0 => pick(rng, &KEYS),
        "$hash" => pick(rng, &HASH_KEYS),
        "$set" => pick(rng, &SET_KEYS),
        // Too long to be packed into the header.
        "$member" if rng.below(12) == 0 => return "m".repeat(1100),
        "$member" => pick(rng, &["", "a", "b", "ab", "1", "-2", "10"]),
        "$list" | "$zset" if rng.below(8) == 0 => pick(rng, &KEYS),
        "$list" => pick(rng, &LIST_KEYS),
        "$zset" => pick(rng, &SORTED_SET_KEYS),
        "$element" => pick(rng, &["", "a", "b", "7"]),
        // Too long to be stored as a bound in the header.
        "$name" if rng.below(4) == 0 => return "n".repeat(55) + pick(rng, &["", "1", "2"]),
        "$name" => pick(rng, &["", "a", "b", "ab", "c", "d", "1", "10"]),
        "$score" if rng.below(30) == 0 => pick(rng, &["nan", "x", "1e999", ""]),
        "$score" => pick(rng, &["0", "1", "1", "2", "-3", "0.1", "7205759403792793", "1e30", "inf", "-inf"]),
        "$bound" => {
            pick(rng, &["-inf", "-inf", "inf", "+inf", "(inf", "0", "(0", "1", "(1", "2.5", "-3", "x"])
        }
        "$lex" => pick(rng, &["-", "-", "+", "+", "[", "(", "[a", "(a", "[c", "(c", "[nn", "x"]),
        "$rank" => pick(rng, &["0", "0", "1", "2", "3", "7", "100", "-1", "-1", "-2", "-5", "-100", "x"]),
        "$timeout" => pick(rng, &["0.001", "0.001", "0.001", "-1", "x"]),
        "$stream" | "$bitmap" if rng.below(8) == 0 => pick(rng, &KEYS),
        "$stream" | "$log" => pick(rng, &STREAM_KEYS),
        "$last" => "+",
        "$group" => pick(rng, &["a", "a", "b"]),
        "$id" | "$edge" if rng.below(12) == 0 => pick(rng, &["0", "2", "(2-1", "(0", "-", "1-", "x"]),
        "$edge" if rng.below(2) == 0 => pick(rng, &["-", "+"]),
        "$id" | "$edge" => return format!("{}-{}", 1 + rng.below(2), rng.below(5)),
        "$bitmap" => pick(rng, &BITMAP_KEYS),
        "$bit" => pick(rng, &["0", "3", "9", "1023", "8187", "8192", "32767", "40955", "100000", "-1", "x"]),
        "$width" => pick(rng, &["u1", "i5", "u8", "i16", "u63", "i64", "u64"]),
        "$script" => pick(
            rng,
            &[
                "return redis.call(unpack(ARGV))",
                "return {redis.pcall(unpack(ARGV))}",
                "redis.setresp(3) return {pcall(redis.call, unpack(ARGV))}",
            ],
        ),
        "$library" => pick(
            rng,
            &[
                "#!lua name=one\nredis.register_function('run', function(_, args) return redis.call(unpack(args)) end)",
                "#!lua name=one\nredis.register_function('echo', function(...) return {...} end)",
                "#!LUA name=two\nredis.register_function('echo', function(keys) return keys end)",
                "#!lua name=two\nredis.register_function{function_name = 'read', flags = {'allow-stale', \
                 'no-writes'},\n\
                 description = 'text', callback = function(_, args) return redis.call(unpack(args)) end}",
                "#!lua name=one\nredis.register_function('run')",
                "#!lua name=two\nreturn redis.call",
                "#!lua name=three\n",
                "#!lua\n",
            ],
        ),
        // The SHA-1 of `return(1)`.
        "$digest" => "930269f31393d0be681588b6ab08dccee7d6bb67",
        "$sketch" => pick(rng, &["p0", "{t}p1", "{t}p2"]),
        "$geo" => pick(rng, &["g0", "g0", "{t}g1"]),
        "$unit" => pick(rng, &["m", "km", "km", "KM", "mi", "ft", "x"]),
        "$distance" => pick(rng, &["0", "100", "200", "15000", "200000", "-1"]),
        "$copy" => "local dump = redis.call('dump', KEYS[1]) return dump and redis.call('restore', KEYS[2], \
         0, dump, 'replace')",
        "$channel" => pick(rng, &["a", "ab", "b1", "c"]),
        // No channel matches both patterns, because the order of their messages would be unspecified.
        "$pattern" => pick(rng, &["a*", "b?"]),
        "$db" => pick(rng, &DATABASES),
        // Long enough to be stored in the value log.
        "$value" if rng.below(10) == 0 => return "v".repeat(200 + rng.below(2000) as usize),
        "$value" => {
            pick(rng, &["", "0", "7", "-12", "1.5", " 1", "007", "9223372036854775807", "cat", "a b"])
        }
        "$integer" => {
            pick(rng, &["0", "1", "-3", "1000", "9223372036854775807", "-9223372036854775808", "x"])
        }
        "$float" => pick(rng, &["0.5", "-1.25", "3", "1e3", "inf", "nan", "x"]),
        "$index" => pick(rng, &["0", "1", "2", "5", "300", "-1", "-2", "-400", "x"]),
        // No key may expire during the run, and relative times must be far from the absolute ones.
        "$ttl" => pick(rng, &["10000000", "20000000", "30000000", "0", "-5", "9223372036854775807", "x"]),
        "$time" => pick(rng, &["4000000000", "4100000000", "4200000000", "x"]),
        "$count" => return (1 + magnitude(rng)).to_string(),
        "$position" => return format!("{}{}", pick(rng, &["", "-"]), 1 + magnitude(rng)),
        "$entry" => return format!("1-{}", magnitude(rng)),
        "$long" => {
            let number = magnitude(rng);
            return "m".repeat([1, 1, 1, 1, 1, 70, 70, 300][number as usize % 8]) + &number.to_string();
        }
        "$between" => return pick(rng, &["[", "("]).to_owned() + &argument(rng, "$long"),
        "$blob" if rng.below(300) == 0 => return "b".repeat(400_000),
        "$blob" => return argument(rng, "$long"),
        "$append" => "for i = 1, ARGV[1] + 0 do redis.call('xadd', KEYS[1], '1-*', i, ARGV[2]:sub(-400)) end",
        "$churn" => {
            "for i = 1, 4 * ARGV[1] do redis.call('hset', KEYS[1], i, i) redis.call('hdel', KEYS[1], i) \
             redis.call('sadd', KEYS[2], 'c' .. i) redis.call('srem', KEYS[2], 'c' .. i) end"
        }
        literal => literal,
    }
    .to_owned()
}

/// Returns the commands of a random template.
pub fn generate(rng: &mut Rng, templates: &[&str]) -> Vec<Command> {
    pick(rng, templates).split(" ; ").map(|template| expand(rng, template)).collect()
}

pub fn expand(rng: &mut Rng, template: &str) -> Command {
    let mut command = Command::new();
    for item in template.split(' ') {
        if item.starts_with('?') && rng.below(3) > 0 {
            continue;
        }
        let (count, item) = item.strip_prefix('~').map_or((1, item), |item| (1 + magnitude(rng), item));
        let choices: Vec<&str> = item.strip_prefix('?').unwrap_or(item).split('|').collect();
        for _ in 0..count {
            command.extend(pick(rng, &choices).split('+').map(|template| argument(rng, template)));
        }
    }
    command
}

pub fn family(rng: &mut Rng) -> &'static [&'static str] {
    FAMILIES[rng.below(FAMILIES.len() as u64) as usize]
}

/// Generates the commands that a client sends in a single write.
pub fn generate_pipeline(rng: &mut Rng) -> Vec<Command> {
    let mut pipeline = Vec::new();
    for _ in 0..[1, 1, 2, 20][rng.below(4) as usize] {
        match rng.below(200) {
            0 => pipeline.extend(generate(rng, CONTROL_COMMANDS)),
            1..=8 => pipeline.extend(generate(rng, KEYSPACE_COMMANDS)),
            9..=22 => pipeline.extend(generate(rng, WATCH_COMMANDS)),
            23..=50 => {
                pipeline.extend(generate(rng, BEGIN_COMMANDS));
                for _ in 0..rng.below(5) {
                    let templates = match rng.below(40) {
                        0 => INVALID_COMMANDS,
                        1 => &["SELECT $db", "PING", "UNWATCH", "MULTI"],
                        _ => family(rng),
                    };
                    pipeline.extend(generate(rng, templates));
                }
                pipeline.extend(generate(rng, &["EXEC|EXEC|EXEC|EXEC|DISCARD"]));
            }
            _ => {
                let templates = family(rng);
                pipeline.extend(generate(rng, templates));
            }
        }
    }
    pipeline
}
