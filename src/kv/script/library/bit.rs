//! The `bit` library: operations on 32-bit integers, as in Lua BitOp.

use super::{Module, fail};
use mlua::{Lua, Value, Variadic};

/// Reduces a number modulo 2^32. Adding 2^52 + 2^51 moves its rounded integer part into the low bits.
fn to_bits(number: f64) -> i32 {
    (number + 6_755_399_441_055_744.0).to_bits() as i32
}

pub(super) fn define(bit: &Module<'_>) -> mlua::Result<()> {
    let unary = |name, apply: fn(i32) -> i32| bit.define(name, move |_, _, x: f64| Ok(apply(to_bits(x))));
    unary("tobit", |x| x)?;
    unary("bnot", |x| !x)?;
    unary("bswap", i32::swap_bytes)?;

    let shift = |name, apply: fn(i32, u32) -> i32| {
        bit.define(name, move |_, _, (x, count): (f64, f64)| {
            Ok(apply(to_bits(x), to_bits(count) as u32 & 31))
        })
    };
    shift("lshift", |x, count| x << count)?;
    shift("rshift", |x, count| (x as u32 >> count) as i32)?;
    shift("arshift", |x, count| x >> count)?;
    shift("rol", i32::rotate_left)?;
    shift("ror", i32::rotate_right)?;

    let fold = |name, apply: fn(i32, i32) -> i32| {
        bit.define(name, move |lua: &Lua, context, (first, rest): (f64, Variadic<Value>)| {
            rest.into_iter().try_fold(to_bits(first), |result, operand| {
                context.meter.check()?;
                match lua.coerce_number(operand)? {
                    Some(operand) => Ok(apply(result, to_bits(operand))),
                    None => fail("bad argument to a bit operation (number expected)"),
                }
            })
        })
    };
    fold("band", |x, y| x & y)?;
    fold("bor", |x, y| x | y)?;
    fold("bxor", |x, y| x ^ y)?;

    bit.define("tohex", |_, _, (x, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, to_bits);
        let text = if digits < 0 { format!("{:08X}", to_bits(x)) } else { format!("{:08x}", to_bits(x)) };
        Ok(text[8 - digits.unsigned_abs().min(8) as usize..].to_owned())
    })
}
