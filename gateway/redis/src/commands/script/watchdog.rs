//! Decides when a running script calls [`Control::enforce`], which is too slow for every instruction.
//!
//! Luau calls an *interrupt* in each loop, call and return. Ours only counts a step, until a check is due. A
//! script without loops or calls can still compare huge strings for minutes, so the [`Watchdog`]'s thread
//! also makes each run stop for a check at its next instruction, every few milliseconds.

#![allow(unsafe_code, reason = "mlua's interrupt is slow, and it has no instruction hook for Luau")]

use std::cell::RefCell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, ptr, thread};

use flotilla_env::pausable_process::Process;
use flotilla_server::auth::Caller;
use mlua::{Lua, VmState, ffi};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::control::Control;

/// The time between two checks that the thread forces.
const TICK: Duration = Duration::from_millis(4);
/// The thread ends after this time without a run.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// The argument of an interrupt that does not come from the garbage collector.
const NOT_COLLECTING: c_int = -1;

/// mlua's own interrupt. It calls the closure of the VM, and raises its error.
static ENFORCE: OnceLock<ffi::lua_InterruptFunction> = OnceLock::new();

thread_local! {
    /// That of the script that runs on this thread.
    static CONTROL: RefCell<Option<Arc<Control>>> = const { RefCell::new(None) };
}

/// The connection between a VM and its [`Control`].
pub(super) struct Hooks {
    control: Arc<Control>,
    callbacks: *mut ffi::lua_Callbacks,
    /// Keeps `callbacks` alive.
    _lua: Lua,
}

// SAFETY: the pointer is used only for atomic stores, while the VM is alive.
unsafe impl Send for Hooks {}
// SAFETY: as above.
unsafe impl Sync for Hooks {}

impl Hooks {
    /// Makes `lua` obey `control` while a [`Watch`] exists.
    pub fn install(lua: &Lua, control: &Arc<Control>) -> mlua::Result<Arc<Self>> {
        let enforcer = Arc::clone(control);
        lua.set_interrupt(move |_| enforcer.enforce().map(|()| VmState::Continue));
        let mut callbacks = ptr::null_mut();
        // SAFETY: the closure only sets two fields of the VM, which `exec_raw` has locked.
        unsafe {
            lua.exec_raw::<()>((), |state| {
                callbacks = ffi::lua_callbacks(state);
                if let Some(enforce) = (*callbacks).interrupt.replace(count_step) {
                    ENFORCE.get_or_init(|| enforce);
                }
                // Without a hook, this mode costs one test for each instruction. It cannot be turned on
                // later for a function that is running. Coroutines inherit it.
                ffi::lua_singlestep(state, 1);
            })?;
        }
        Ok(Arc::new(Self { control: Arc::clone(control), callbacks, _lua: lua.clone() }))
    }

    /// Makes the run check its limits at its next instruction, or at the next step of a library function.
    fn force_check(&self) {
        self.control.request_check();
        // SAFETY: `self` keeps the VM alive.
        unsafe { set_instruction_hook(self.callbacks, check_once as *mut ()) }
    }
}

/// Sets the function that Luau calls before each instruction. As with its interrupt, Luau reads the field
/// anew each time, so another thread may set it. Only the VM's thread may clear it.
///
/// # Safety
/// `callbacks` must be those of a live VM, and `hook` null or [`check_once`].
unsafe fn set_instruction_hook(callbacks: *mut ffi::lua_Callbacks, hook: *mut ()) {
    // SAFETY: an optional function has the layout of a pointer.
    unsafe { AtomicPtr::<()>::from_ptr((&raw mut (*callbacks).debugstep).cast()) }
        .store(hook, Ordering::Relaxed);
}

unsafe extern "C-unwind" fn count_step(state: *mut ffi::lua_State, collector_state: c_int) {
    if collector_state == NOT_COLLECTING
        && CONTROL.with_borrow(|control| control.as_ref().is_some_and(|control| control.count_step()))
        && let Some(enforce) = ENFORCE.get()
    {
        // SAFETY: this is an interrupt, and its frame has nothing to drop.
        unsafe { enforce(state, NOT_COLLECTING) }
    }
}

unsafe extern "C-unwind" fn check_once(state: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: Luau passes its running thread, with the position saved as for an interrupt. It lets this hook
    // raise an error, and this frame has nothing to drop.
    unsafe {
        set_instruction_hook(ffi::lua_callbacks(state), ptr::null_mut());
        if let Some(enforce) = ENFORCE.get() {
            enforce(state, NOT_COLLECTING);
        }
    }
}

/// Knows the running scripts of a node. Its thread wakes only while scripts run.
#[derive(Default)]
pub(super) struct Watchdog {
    state: Mutex<State>,
    has_work: Condvar,
}

#[derive(Default)]
struct State {
    running: Vec<Arc<Hooks>>,
    /// Whether a run has begun since the last tick. On a busy node, no run then needs to wake the thread.
    has_begun: bool,
    has_thread: bool,
}

impl Watchdog {
    /// Watches the script that this thread is about to run. A simulated process needs no thread for that,
    /// because its scripts take no time.
    pub fn watch<'a>(self: &'a Arc<Self>, hooks: &Arc<Hooks>) -> io::Result<Watch<'a>> {
        let mut state = self.state.lock();
        if !state.has_thread && !Process::current().is_simulated() {
            let watchdog = Arc::clone(self);
            thread::Builder::new()
                .name("lua-watchdog".to_owned())
                .spawn(move || watchdog.tick_until_idle())?;
            state.has_thread = true;
        }
        state.running.push(Arc::clone(hooks));
        state.has_begun = true;
        drop(state);
        self.has_work.notify_one();
        CONTROL.set(Some(Arc::clone(&hooks.control)));
        Ok(Watch { watchdog: self, hooks: Arc::clone(hooks) })
    }

    /// Calls [`Control::kill`] for all running scripts. Returns whether it stopped any.
    pub fn kill(&self, killer: &Caller) -> bool {
        self.state.lock().running.iter().filter(|hooks| hooks.control.kill(killer)).count() > 0
    }

    fn tick_until_idle(&self) {
        let mut state = self.state.lock();
        loop {
            let is_idle = |state: &mut State| !state.has_begun && state.running.is_empty();
            self.has_work.wait_while_for(&mut state, is_idle, IDLE_TIME_MAX);
            if is_idle(&mut state) {
                state.has_thread = false;
                return;
            }
            state.has_begun = false;
            MutexGuard::unlocked(&mut state, || thread::sleep(TICK));
            state.running.iter().for_each(|hooks| hooks.force_check());
        }
    }
}

/// The registration of a run, which ends when this is dropped on the run's thread.
pub(super) struct Watch<'a> {
    watchdog: &'a Watchdog,
    hooks: Arc<Hooks>,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        CONTROL.set(None);
        self.watchdog.state.lock().running.retain(|hooks| !Arc::ptr_eq(hooks, &self.hooks));
    }
}
