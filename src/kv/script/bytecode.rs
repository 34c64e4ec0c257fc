//! Inserts checkpoints into Luau bytecode.
//!
//! Luau calls its interrupt handler only at calls, returns and backward jumps. Straight-line code that compares or
//! concatenates long strings could therefore run for minutes. This module inserts a checkpoint before each
//! instruction that may be slow. A checkpoint is a backward jump with an offset of zero, so its only effect is to
//! call the handler.
//!
//! The format is defined by `Bytecode.h` and `lvmload.cpp` in Luau. The input always comes from Luau's compiler,
//! without optimizations. Any other version, opcode or constant is rejected, so an upgrade that changes the
//! format fails every script test rather than weakening the sandbox.

/// The versions of the format and of its type information.
const VERSIONS: [u8; 2] = [9, 3];
/// Maximum number of strings in a script. The loader interns them without reaching a checkpoint, and takes
/// quadratic time if their hashes collide.
const MAX_STRINGS: usize = 8192;
/// Longer concatenations are split, because each operand may invoke a metamethod.
const MAX_CONCAT_OPERANDS: u8 = 8;

/// The flags of a function that was compiled for native execution. `@native` makes the compiler optimize the whole
/// script, whatever its options are.
const NATIVE_FLAGS: u8 = 0b101;

const JUMPBACK: u8 = 24;
const CONCAT: u8 = 49;
const JUMPX: u8 = 67;
const CHECKPOINT: u32 = JUMPBACK as u32;

/// The properties of an opcode.
#[derive(Clone, Copy)]
struct Opcode {
    /// Whether a second word follows the instruction.
    has_aux: bool,
    /// Whether the upper 16 bits are a jump offset.
    jumps: bool,
    /// Whether the instruction may process a string, walk a hash chain or invoke a metamethod, without calling the
    /// handler.
    may_be_slow: bool,
}

impl Opcode {
    fn of(opcode: u8) -> Option<Opcode> {
        let (has_aux, jumps, may_be_slow) = match opcode {
            // NOP, LOADNIL to MOVE, GETUPVAL to CLOSEUPVALS, NEWCLOSURE, CALL, RETURN, AND to ORK, NOT,
            // DUPTABLE, GETVARARGS to PREPVARARGS, JUMPX, CAPTURE. LOADB may skip the next instruction, which is
            // another LOADB and so never has a checkpoint.
            0 | 2..=6 | 9..=11 | 19 | 21 | 22 | 45..=48 | 50 | 54 | 63..=65 | JUMPX | 70 => {
                (false, false, false)
            }
            // GETGLOBAL, SETGLOBAL, NAMECALL (always followed by a CALL), SETLIST, LOADKX
            7 | 8 | 20 | 55 | 66 => (true, false, false),
            // GETTABLE, SETTABLE, GETTABLEN, SETTABLEN, ADD to POWK, CONCAT, MINUS, LENGTH, SUBRK, DIVRK, IDIV,
            // IDIVK
            13 | 14 | 17 | 18 | 33..=44 | CONCAT | 51 | 52 | 71 | 72 | 81 | 82 => (false, false, true),
            // GETTABLEKS, SETTABLEKS, NEWTABLE
            15 | 16 | 53 => (true, false, true),
            // JUMP to JUMPIFNOT, FORNLOOP
            23..=26 | 57 => (false, true, false),
            // JUMPIFEQ to JUMPIFNOTLT
            27..=32 => (true, true, true),
            // FORNPREP, FORGPREP
            56 | 76 => (false, true, true),
            // FORGLOOP, JUMPXEQKNIL to JUMPXEQKS
            58 | 77..=80 => (true, true, false),
            _ => return None,
        };
        Some(Opcode { has_aux, jumps, may_be_slow })
    }
}

/// Returns `bytecode` with checkpoints, or `None` if it is too large, is optimized or has an unknown format.
pub(super) fn add_checkpoints(bytecode: &[u8]) -> Option<Vec<u8>> {
    let mut input = Reader(bytecode);
    let mut output = Vec::with_capacity(2 * bytecode.len());
    let function_count = input.copy_to(&mut output, |input| {
        (input.take(2)? == VERSIONS).then_some(())?;
        for _ in 0..input.varint().filter(|count| *count <= MAX_STRINGS)? {
            input.skip_string()?;
        }
        input.expect(0)?; // No userdata types.
        input.varint()
    })?;
    for _ in 0..function_count {
        rewrite_function(&mut input, &mut output)?;
    }
    // The index of the main function.
    input.copy_to(&mut output, Reader::varint)?;
    input.0.is_empty().then_some(output)
}

fn rewrite_function(input: &mut Reader<'_>, output: &mut Vec<u8>) -> Option<()> {
    input.copy_to(output, |input| {
        // The stack size, the numbers of parameters and upvalues, and whether the function is variadic.
        input.take(4)?;
        input.byte().filter(|flags| flags & NATIVE_FLAGS == 0)?;
        input.expect(0) // No type information.
    })?;
    let code = (0..input.varint()?).map(|_| input.word()).collect::<Option<Vec<u32>>>()?;
    let rewritten = rewrite_code(&code)?;
    let mut length = rewritten.len();
    while length >= 0x80 {
        output.push(length as u8 | 0x80);
        length >>= 7;
    }
    output.push(length as u8);
    output.extend(rewritten.iter().flat_map(|(word, _)| word.to_le_bytes()));

    input.copy_to(output, |input| {
        (0..input.varint()?).try_for_each(|_| input.skip_constant())?;
        // The nested functions, followed by this function's line number and name.
        (0..input.varint()? + 2).try_for_each(|_| input.varint().map(drop))
    })?;

    // The line number of an instruction word is the base line of its interval plus an offset. Both are
    // delta-encoded. The output has one interval per word.
    let lines = read_lines(input, code.len())?;
    output.extend([1, 0]);
    output.resize(output.len() + rewritten.len(), 0);
    let mut previous = 0;
    for (_, origin) in rewritten {
        let line = *lines.get(origin)?;
        output.extend(line.wrapping_sub(std::mem::replace(&mut previous, line)).to_le_bytes());
    }
    // There is no debug information for local variables.
    input.copy_to(output, |input| input.expect(0))
}

fn read_lines(input: &mut Reader<'_>, words: usize) -> Option<Vec<u32>> {
    input.expect(1)?;
    let interval = 1_usize.checked_shl(input.byte()?.into())?;
    let mut lines = Vec::with_capacity(words);
    let mut base = 0_u32;
    let mut offset = 0_u8;
    for deltas in input.take(words)?.chunks(interval) {
        base = base.wrapping_add(input.word()?);
        for delta in deltas {
            offset = offset.wrapping_add(*delta);
            lines.push(base.wrapping_add(offset.into()));
        }
    }
    Some(lines)
}

/// Returns the rewritten instruction words, each paired with the position of the original instruction.
fn rewrite_code(code: &[u32]) -> Option<Vec<(u32, usize)>> {
    let mut output = Vec::with_capacity(2 * code.len());
    // The new position of each instruction, including its checkpoint, and the new positions of the jumps.
    let mut starts = vec![None; code.len()];
    let mut jumps = Vec::new();
    let mut position = 0;
    while let Some(&word) = code.get(position) {
        let [opcode, target, first, mut last] = word.to_le_bytes();
        let Opcode { has_aux, jumps: is_jump, may_be_slow } = Opcode::of(opcode)?;
        starts[position] = Some(output.len());
        // Concatenation is right-associative, and its operands are in consecutive temporary registers.
        while opcode == CONCAT && last.checked_sub(first)? >= MAX_CONCAT_OPERANDS {
            let middle = last - (MAX_CONCAT_OPERANDS - 1);
            let part = u32::from_le_bytes([CONCAT, middle, middle, last]);
            output.extend([(CHECKPOINT, position), (part, position)]);
            last = middle;
        }
        if may_be_slow {
            output.push((CHECKPOINT, position));
        }
        if is_jump || opcode == JUMPX {
            jumps.push(output.len());
        }
        output.push((u32::from_le_bytes([opcode, target, first, last]), position));
        if has_aux {
            output.push((*code.get(position + 1)?, position));
        }
        position += 1 + usize::from(has_aux);
    }
    for jump in jumps {
        let (word, origin) = output[jump];
        // The offset is in the upper bits, and is relative to the next word.
        let shift = if word as u8 == JUMPX { 8 } else { 16 };
        let target = (origin + 1).checked_add_signed((word as i32 >> shift) as isize)?;
        let offset = i32::try_from((*starts.get(target)?)? as isize - (jump as isize + 1)).ok()?;
        ((offset << shift) >> shift == offset).then_some(())?;
        output[jump].0 = word & ((1 << shift) - 1) | (offset << shift) as u32;
    }
    Some(output)
}

/// The unread input.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Calls `read`, and appends the bytes that it consumes to `output`.
    fn copy_to<T>(&mut self, output: &mut Vec<u8>, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let before = self.0;
        let result = read(self)?;
        output.extend_from_slice(&before[..before.len() - self.0.len()]);
        Some(result)
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn expect(&mut self, expected: u8) -> Option<()> {
        (self.byte()? == expected).then_some(())
    }

    fn word(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(self.take(4)?.try_into().ok()?))
    }

    fn varint(&mut self) -> Option<usize> {
        let mut value = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.byte()?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn skip_string(&mut self) -> Option<()> {
        let length = self.varint()?;
        self.take(length).map(drop)
    }

    fn skip_constant(&mut self) -> Option<()> {
        match self.byte()? {
            // Nil, boolean and number.
            0 => Some(()),
            1 => self.take(1).map(drop),
            2 => self.take(8).map(drop),
            // String and closure.
            3 | 6 => self.varint().map(drop),
            // Table templates, without and with values.
            5 => (0..self.varint()?).try_for_each(|_| self.varint().map(drop)),
            8 => (0..self.varint()?).try_for_each(|_| self.varint().and_then(|_| self.word()).map(drop)),
            _ => None,
        }
    }
}
