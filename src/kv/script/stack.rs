//! A safe interface to Luau's stack, for the values that every script moves. `mlua` would register a reference to each
//! of them, and wrap each allocation in a protected call.
//!
//! # Unwinding
//!
//! `mlua` builds Luau with C++ exceptions, not with `longjmp`. Any operation that pushes a value, which includes
//! reading a table, throws if the script is out of memory. The exception runs the destructors of the Rust
//! frames that it passes, and ends at the nearest `pcall` or [`enter`]. Do not use a [`Stack`] inside
//! `catch_unwind`, which may abort the process when it meets an exception.
//!
//! A panic passes through Luau, which catches only C++ types, so a script cannot intercept it. The virtual machine
//! remains in the middle of its call, and should be dropped.
//!
//! # Invariants
//!
//! Luau leaves these to its caller:
//!
//! - Positions are relative to the running function, so [`Stack::state`] checks that this is the stack's own.
//! - Every push goes through [`Stack::grow`].
//! - The collector neither moves nor frees what is on the stack. An [`Item`] borrows the stack, and its value
//!   can only be removed through `&mut Stack`. Arguments are never removed.

use super::library::{Context, message_of};
use mlua::{Function, IntoLuaMulti, Lua, ffi, lua_State};
use std::cell::Cell;
use std::ffi::{CStr, c_int, c_void};
use std::rc::Rc;
use std::{mem, ptr, slice};

/// The field of the registry that holds the value of [`Stack::mark`].
const MARKED: &CStr = c"catstore.marked";

/// A Rust function that Lua can call. Its results are the values that it pushes. An error is raised as a string.
pub(super) type Native = fn(&mut Stack<'_>, &Context) -> mlua::Result<()>;

/// Executes the command whose words are the arguments, pushes its reply, and returns whether that is an error.
pub(super) type Executor<'a> = dyn Fn(&mut Stack<'_>) -> mlua::Result<bool> + 'a;

/// What a callback finds through the thread data of its state.
struct Shared {
    context: Rc<Context>,
    /// Points to an `&Executor` during [`Stack::call`], and is null otherwise.
    executor: Cell<*const c_void>,
}

/// Makes `context` available to native functions, and makes every checkpoint consult its meter. Call it once, before
/// any script runs.
pub(super) fn attach(lua: &Lua, context: Rc<Context>) -> mlua::Result<()> {
    assert!(lua.app_data_ref::<Rc<Shared>>().is_none(), "the context is already attached");
    let shared = Rc::new(Shared { context, executor: Cell::new(ptr::null()) });
    let data = Rc::as_ptr(&shared);
    lua.set_app_data(shared);
    // SAFETY: `lua` keeps `data` alive, because no other module can name its type. `mlua` does not use thread data.
    unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_setthreaddata(state, data.cast_mut().cast());
            (*ffi::lua_callbacks(state)).interrupt = Some(interrupt);
        })
    }
}

/// Returns a Lua function that calls `native`.
pub(super) fn create_function(lua: &Lua, native: Native) -> mlua::Result<Function> {
    // SAFETY: A new frame has room for 20 values. The upvalue is what `call_native` expects.
    unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_pushlightuserdata(state, native as *mut c_void);
            ffi::lua_pushcclosure(state, call_native, 1);
        })
    }
}

/// Runs `action` in a protected call, with a stack on which `values` have been pushed.
pub(super) fn enter<T>(
    lua: &Lua,
    values: impl IntoLuaMulti,
    action: impl FnOnce(&mut Stack<'_>) -> mlua::Result<T>,
) -> mlua::Result<T> {
    let mut result = None;
    // SAFETY: The closure runs as a C function, and the stack cannot leave `action`.
    unsafe { lua.exec_raw::<()>(values, |state| result = Some(action(&mut Stack::new(state, 0)))) }?;
    result.expect("the protected call has succeeded")
}

/// # Safety
///
/// `state` must stay open for `'a`.
unsafe fn shared<'a>(state: *mut lua_State) -> &'a Shared {
    // SAFETY: The pointer is null, or was stored by `attach`.
    unsafe { ffi::lua_getthreaddata(state).cast::<Shared>().as_ref() }.expect("the context is attached")
}

unsafe extern "C-unwind" fn interrupt(state: *mut lua_State, collector_phase: c_int) {
    // SAFETY: Luau passes its running state. It permits an error here, unless the collector is the caller.
    unsafe {
        if collector_phase < 0
            && let Err(error) = shared(state).context.meter.check()
        {
            Stack::new(state, ffi::lua_gettop(state)).raise_message(&error);
        }
    }
}

unsafe extern "C-unwind" fn call_native(state: *mut lua_State) -> c_int {
    // SAFETY: `create_function` has stored this upvalue, and Luau has no function with which a script could change it.
    let native = unsafe {
        mem::transmute::<*mut c_void, Native>(ffi::lua_tolightuserdata(state, ffi::lua_upvalueindex(1)))
    };
    // SAFETY: Luau passes its running state, and the stack cannot leave `native`.
    let mut stack = unsafe { Stack::new(state, ffi::lua_gettop(state)) };
    let shared = stack.shared;
    match native(&mut stack, &shared.context) {
        Ok(()) => stack.pushed(),
        Err(error) => stack.raise_message(&error),
    }
}

/// A value on the stack.
#[derive(Clone, Copy)]
pub(super) enum Item<'s> {
    Nil,
    /// `cjson.null`, the only light userdata.
    Null,
    Boolean(bool),
    Number(f64),
    String(&'s [u8]),
    Table(Table<'s>),
    /// A script can obtain no other type.
    Function,
}

impl Item<'_> {
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Item::Nil => "nil",
            Item::Null => "lightuserdata",
            Item::Boolean(_) => "boolean",
            Item::Number(_) => "number",
            Item::String(_) => "string",
            Item::Table(_) => "table",
            Item::Function => "function",
        }
    }
}

/// The frame of one Rust function: its arguments, which live for `'a`, and then the values that it has
/// pushed. Positions start at 1. A method panics if the values that it pops have not been pushed.
pub(super) struct Stack<'a> {
    state: *mut lua_State,
    shared: &'a Shared,
    arguments: c_int,
    /// The number of active calls, which identifies the frame.
    depth: c_int,
}

impl<'a> Stack<'a> {
    /// # Safety
    ///
    /// `state` must be in a callback that lasts for `'a`, may throw, and has no other `Stack`. Its frame must hold at
    /// least `arguments` values.
    unsafe fn new(state: *mut lua_State, arguments: c_int) -> Stack<'a> {
        // SAFETY: The state is open during a callback.
        unsafe { Stack { state, shared: shared(state), arguments, depth: ffi::lua_stackdepth(state) } }
    }

    fn state(&self) -> *mut lua_State {
        // SAFETY: The state is open for `'a`.
        assert!(unsafe { ffi::lua_stackdepth(self.state) } == self.depth, "another function is running");
        self.state
    }

    /// Returns the state, with room for two more values.
    fn grow(&self) -> *mut lua_State {
        // SAFETY: This makes room or throws.
        unsafe { ffi::lua_rawcheckstack(self.state(), 2) };
        self.state
    }

    fn top(&self) -> c_int {
        // SAFETY: This only reads the state.
        unsafe { ffi::lua_gettop(self.state()) }
    }

    fn pushed(&self) -> c_int {
        self.top() - self.arguments
    }

    /// Returns the state, after checking that at least `count` values have been pushed.
    fn holding(&self, count: c_int) -> *mut lua_State {
        assert!(self.pushed() >= count, "too few values on the stack");
        self.state
    }

    /// Returns the state, after checking that a table and then `count` values have been pushed.
    fn holding_table(&self, count: c_int) -> *mut lua_State {
        // SAFETY: The position is in the frame.
        assert!(unsafe { ffi::lua_type(self.holding(count + 1), -count - 1) } == ffi::LUA_TTABLE);
        self.state
    }

    /// Returns the first `N` values of the frame, padded with nil. The borrow is exclusive, so these cannot
    /// be the values that a [`Table`] pushes for a moment.
    pub(super) fn first<const N: usize>(&mut self) -> [Item<'_>; N] {
        let stack = &*self;
        std::array::from_fn(|index| stack.get(saturate(index + 1)))
    }

    /// Returns the value at `position`, or nil if there is none.
    fn get(&self, position: c_int) -> Item<'_> {
        if position < 1 || position > self.top() {
            return Item::Nil;
        }
        let state = self.state;
        // SAFETY: The position is in the frame. No value is converted, because each is read as the type that it has.
        unsafe {
            match ffi::lua_type(state, position) {
                ffi::LUA_TNIL => Item::Nil,
                ffi::LUA_TLIGHTUSERDATA => Item::Null,
                ffi::LUA_TBOOLEAN => Item::Boolean(ffi::lua_toboolean(state, position) != 0),
                ffi::LUA_TNUMBER => Item::Number(ffi::lua_tonumber(state, position)),
                ffi::LUA_TSTRING => Item::String(self.string_at(position)),
                ffi::LUA_TTABLE => Item::Table(Table { stack: self, position }),
                _ => Item::Function,
            }
        }
    }

    /// # Safety
    ///
    /// `position` must hold a string, or a number that may be replaced by one. It must not be removed during `'s`.
    unsafe fn string_at<'s>(&self, position: c_int) -> &'s [u8] {
        let mut length = 0;
        // SAFETY: Luau returns `length` immutable bytes.
        unsafe {
            let start = ffi::lua_tolstring(self.state, position, &mut length);
            slice::from_raw_parts(start.cast(), length)
        }
    }

    pub(super) fn arguments(&self) -> impl ExactSizeIterator<Item = Item<'_>> {
        (0..self.arguments).map(|index| self.get(index + 1))
    }

    /// Returns the argument at `position`, or nil if there is none.
    pub(super) fn argument(&self, position: c_int) -> Item<'_> {
        if position <= self.arguments { self.get(position) } else { Item::Nil }
    }

    /// Returns an argument that is a string or a number, as a string.
    pub(super) fn string_argument(&mut self, position: c_int) -> Option<&'a [u8]> {
        let is_text = matches!(self.argument(position), Item::String(_) | Item::Number(_));
        // SAFETY: An argument stays for `'a`.
        is_text.then(|| unsafe { self.string_at(position) })
    }

    /// Returns an argument that is a number, or a string that Lua converts to one.
    pub(super) fn number_argument(&self, position: c_int) -> Option<f64> {
        if position < 1 || position > self.arguments {
            return None;
        }
        let mut is_number = 0;
        // SAFETY: The position is in the frame, and its value is not changed.
        let number = unsafe { ffi::lua_tonumberx(self.state(), position, &mut is_number) };
        (is_number != 0).then_some(number)
    }

    pub(super) fn push_nil(&mut self) {
        // SAFETY: There is room.
        unsafe { ffi::lua_pushnil(self.grow()) }
    }

    pub(super) fn push_null(&mut self) {
        // SAFETY: There is room.
        unsafe { ffi::lua_pushlightuserdata(self.grow(), ptr::null_mut()) }
    }

    pub(super) fn push_boolean(&mut self, boolean: bool) {
        // SAFETY: There is room.
        unsafe { ffi::lua_pushboolean(self.grow(), boolean.into()) }
    }

    pub(super) fn push_number(&mut self, number: f64) {
        // SAFETY: There is room.
        unsafe { ffi::lua_pushnumber(self.grow(), number) }
    }

    pub(super) fn push_string(&mut self, bytes: &[u8]) {
        // An empty slice may dangle, which C does not allow.
        let start = if bytes.is_empty() { c"".as_ptr() } else { bytes.as_ptr().cast() };
        // SAFETY: There is room, and Luau copies the bytes.
        unsafe { ffi::lua_pushlstring_(self.grow(), start, bytes.len()) }
    }

    /// Pushes an empty table with capacity for an array of `elements`.
    pub(super) fn push_table(&mut self, elements: usize) {
        // SAFETY: There is room, and the size is not negative. Luau throws if it is too large.
        unsafe { ffi::lua_createtable(self.grow(), saturate(elements), 0) }
    }

    /// Pops a value, and stores it at `index` in the table below it.
    pub(super) fn set_element(&mut self, index: usize) {
        // SAFETY: The operands are checked.
        unsafe { ffi::lua_rawseti_(self.holding_table(1), -2, saturate(index)) }
    }

    /// Pops a value and then its key, and stores them in the table below. Throws if the key is nil or NaN.
    pub(super) fn set_entry(&mut self) {
        // SAFETY: The operands are checked.
        unsafe { ffi::lua_rawset(self.holding_table(2), -3) }
    }

    /// Replaces the last value with the table `{[name] = value}`.
    pub(super) fn wrap(&mut self, name: &CStr) {
        let state = self.holding(1);
        // SAFETY: There is room for the table, which is then moved below the value.
        unsafe {
            ffi::lua_createtable(self.grow(), 0, 1);
            ffi::lua_insert(state, -2);
            ffi::lua_rawsetfield(state, -2, name.as_ptr());
        }
    }

    /// Moves the last value before the others that have been pushed.
    pub(super) fn move_to_front(&mut self) {
        // SAFETY: The position is in the frame, and above the arguments.
        unsafe { ffi::lua_insert(self.holding(1), self.arguments + 1) }
    }

    /// Pops a value into a global variable. The globals are read-only afterwards, even if this throws.
    pub(super) fn set_global(&mut self, name: &CStr) {
        let state = self.holding(1);
        // SAFETY: There is a value, and the globals are a table.
        unsafe {
            let _freeze = OnDrop(|| ffi::lua_setreadonly(state, ffi::LUA_GLOBALSINDEX, 1));
            ffi::lua_setreadonly(state, ffi::LUA_GLOBALSINDEX, 0);
            ffi::lua_rawsetfield(state, ffi::LUA_GLOBALSINDEX, name.as_ptr());
        }
    }

    /// Keeps the last value for [`Table::is_marked`], in place of the one that was marked before.
    pub(super) fn mark(&mut self) {
        let state = self.holding(1);
        // SAFETY: There is a value and room for its copy, and the registry is a table.
        unsafe {
            ffi::lua_pushvalue(self.grow(), -1);
            ffi::lua_rawsetfield(state, ffi::LUA_REGISTRYINDEX, MARKED.as_ptr());
        }
    }

    /// Calls the first pushed value with the others, and replaces them all with its results. Meanwhile,
    /// [`Stack::execute`] leads to `executor`.
    pub(super) fn call(&mut self, executor: &Executor<'_>) {
        let current = &self.shared.executor;
        let previous = current.replace((&raw const executor).cast());
        let _restore = OnDrop(|| current.set(previous));
        // SAFETY: The operands are checked, and Luau makes room for the results.
        unsafe { ffi::lua_call(self.holding(1), self.pushed() - 1, ffi::LUA_MULTRET) }
    }

    /// Passes this stack to the [`Executor`] of the running script.
    pub(super) fn execute(&mut self) -> mlua::Result<bool> {
        // SAFETY: Unless the pointer is null, the `call` that has stored it is among the callers of this function.
        match unsafe { self.shared.executor.get().cast::<&Executor<'_>>().as_ref() } {
            Some(executor) => executor(self),
            None => Err(mlua::Error::runtime("commands cannot be called while a library is being loaded")),
        }
    }

    /// Throws the last value as a Lua error.
    pub(super) fn raise(&mut self) -> ! {
        // SAFETY: There is a value.
        unsafe { ffi::lua_error(self.holding(1)) }
    }

    #[cold]
    fn raise_message(&mut self, error: &mlua::Error) -> ! {
        self.push_string(message_of(error).as_bytes());
        self.raise()
    }
}

/// A table on the stack. It is read without its metamethods, so no Lua code runs.
#[derive(Clone, Copy)]
pub(super) struct Table<'s> {
    stack: &'s Stack<'s>,
    position: c_int,
}

impl Table<'_> {
    /// Passes the field `name` to `visit`.
    pub(super) fn field<T>(self, name: &CStr, visit: impl FnOnce(Item<'_>) -> T) -> T {
        // SAFETY: This is a table, and there is room for the value.
        unsafe {
            ffi::lua_rawgetfield(self.stack.grow(), self.position, name.as_ptr());
            self.consume(visit)
        }
    }

    /// Passes the element at `index` to `visit`.
    pub(super) fn element<T>(self, index: usize, visit: impl FnOnce(Item<'_>) -> T) -> T {
        // SAFETY: This is a table, and there is room for the value.
        unsafe {
            ffi::lua_rawgeti_(self.stack.grow(), self.position, saturate(index));
            self.consume(visit)
        }
    }

    /// Passes each key and its value to `visit`, until it fails.
    pub(super) fn for_each(
        self,
        mut visit: impl FnMut(Item<'_>, Item<'_>) -> mlua::Result<()>,
    ) -> mlua::Result<()> {
        let mut cursor = 0;
        loop {
            // SAFETY: This is a table, and there is room for an entry. Luau compares the cursor with the current size.
            cursor = unsafe { ffi::lua_rawiter(self.stack.grow(), self.position, cursor) };
            if cursor < 0 {
                return Ok(());
            }
            let top = self.stack.top();
            let result = visit(self.stack.get(top - 1), self.stack.get(top));
            // SAFETY: The two items cannot leave `visit`.
            unsafe { ffi::lua_pop(self.stack.state(), 2) };
            result?;
        }
    }

    /// Returns whether this is the very table of the last [`Stack::mark`].
    pub(super) fn is_marked(self) -> bool {
        let state = self.stack.grow();
        // SAFETY: The registry is a table, and there is room for the value.
        unsafe {
            ffi::lua_rawgetfield(state, ffi::LUA_REGISTRYINDEX, MARKED.as_ptr());
            self.consume(|_| ffi::lua_rawequal(state, self.position, -1) != 0)
        }
    }

    /// Passes the last value to `visit`, and pops it.
    ///
    /// # Safety
    ///
    /// The caller must have just pushed that value.
    unsafe fn consume<T>(self, visit: impl FnOnce(Item<'_>) -> T) -> T {
        let result = visit(self.stack.get(self.stack.top()));
        // SAFETY: The item cannot leave `visit`.
        unsafe { ffi::lua_pop(self.stack.state(), 1) };
        result
    }
}

/// Converts a size or an index. No table is large enough for the result to differ.
fn saturate(number: usize) -> c_int {
    number.try_into().unwrap_or(c_int::MAX)
}

/// Calls a function at the end of a scope, also during unwinding.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}
