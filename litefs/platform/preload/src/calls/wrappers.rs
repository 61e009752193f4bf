//! The functions of the C library by which a process calls somebody, or changes a descriptor.
//!
//! Each one waits if it must, and then jumps to the C library's function. The jump keeps arguments
//! on the stack, as those of `execl`, and leaves no frame that a cancelled thread would unwind.
#![cfg_attr(test, expect(dead_code, reason = "only the loader calls them"))]

use core::arch::naked_asm;
use core::ffi::c_int;

use super::{before, sockets};
use crate::heard::HEARD;
use crate::next::{self, Next};
use crate::sys::Errno;

/// Says which calls of a function wait.
#[derive(Clone, Copy)]
enum When {
    Always,
    /// The first argument is a stream.
    Connecting,
    /// The first argument is an outgoing stream.
    Sending,
    /// That, or the second argument has descriptors.
    SendingMessage,
    /// The third argument is an outgoing stream.
    Splicing,
    /// None. The first argument is closed.
    Closing,
    /// None. The second argument is replaced.
    Replacing,
}

pub(crate) struct Wrapper {
    pub(crate) next: Next,
    /// The function of this library.
    pub(crate) ours: unsafe extern "C" fn(),
    when: When,
}

macro_rules! wrap {
    ($($when:ident: $($name:ident)*;)*) => {
        $($(
            #[allow(non_snake_case, reason = "`_Exit` is a name of C")]
            mod $name {
                use super::*;

                pub(crate) static WRAPPER: Wrapper = Wrapper {
                    next: Next::named(stringify!($name)),
                    ours: $name,
                    when: When::$when,
                };

                #[cfg_attr(not(test), unsafe(no_mangle))]
                #[unsafe(naked)]
                unsafe extern "C" fn $name() {
                    #[cfg(target_arch = "x86_64")]
                    naked_asm!("lea r11, [rip + {}]", "jmp {}", sym WRAPPER, sym enter);
                    #[cfg(target_arch = "aarch64")]
                    naked_asm!(
                        "adrp x17, {0}", "add x17, x17, :lo12:{0}", "b {1}",
                        sym WRAPPER, sym enter,
                    );
                }
            }
        )*)*
        pub(crate) static ALL: &[&Wrapper] = &[$($(&$name::WRAPPER,)*)*];
    };
}

wrap! {
    Connecting: connect;
    Sending: write writev send sendto sendmmsg sendfile sendfile64;
    SendingMessage: sendmsg;
    Closing: close;
    Replacing: dup2 dup3;
    Splicing: splice;
    Always: execve execv execvp execvpe execl execlp execle fexecve execveat
        posix_spawn posix_spawnp system popen _exit _Exit;
}

pub(crate) use write::WRAPPER as WRITE;

/// `exit` runs this after the handlers of `atexit`, which may commit too. A parent may act on the
/// exit's code.
#[used]
#[cfg_attr(not(test), unsafe(link_section = ".fini_array"))]
static DESTRUCTOR: extern "C" fn() = before_exit;

extern "C" fn before_exit() {
    before(|_| true);
}

/// Calls [`prepare`] with the wrapper of r11 or x17, and jumps on with all arguments as they were.
#[unsafe(naked)]
unsafe extern "C" fn enter() {
    // A function with variable arguments reads al. Seven pushes align the stack.
    #[cfg(target_arch = "x86_64")]
    naked_asm!(
        "push rdi", "push rsi", "push rdx", "push rcx", "push r8", "push r9", "push rax",
        "mov rcx, r11",
        "call {}",
        "mov r11, rax",
        "pop rax", "pop r9", "pop r8", "pop rcx", "pop rdx", "pop rsi", "pop rdi",
        "jmp r11",
        sym prepare,
    );
    #[cfg(target_arch = "aarch64")]
    naked_asm!(
        "stp x29, x30, [sp, -80]!",
        "stp x0, x1, [sp, 16]", "stp x2, x3, [sp, 32]", "stp x4, x5, [sp, 48]", "stp x6, x7, [sp, 64]",
        "mov x3, x17",
        "bl {}",
        "mov x16, x0",
        "ldp x0, x1, [sp, 16]", "ldp x2, x3, [sp, 32]", "ldp x4, x5, [sp, 48]", "ldp x6, x7, [sp, 64]",
        "ldp x29, x30, [sp], 80",
        "br x16",
        sym prepare,
    );
}

/// Waits if it must, and returns the address of the function that is to run.
extern "C" fn prepare(first: c_int, second: usize, third: c_int, wrapper: &Wrapper) -> usize {
    /// A program can find a function here by `dlsym` although its C library lacks it.
    extern "C" fn missing() -> isize {
        next::as_in_c(Err(Errno::NOSYS))
    }
    match wrapper.when {
        When::Always => before(|_| true),
        When::Connecting => {
            sockets::forget(first);
            before(|_| sockets::is_stream(first));
        }
        When::Sending => before(|terms| sockets::is_call(first, terms)),
        When::SendingMessage => before(|terms| {
            // SAFETY: the message is the program's.
            sockets::is_call(first, terms) || unsafe { sockets::hands_over(first, second) }
        }),
        When::Splicing => before(|terms| sockets::is_call(third, terms)),
        When::Closing => sockets::forget(first),
        #[expect(clippy::cast_possible_truncation, reason = "the register has an `int`")]
        When::Replacing => sockets::forget((second as u32).cast_signed()),
    }
    if core::ptr::eq(wrapper, &raw const WRITE) && HEARD.is_any() {
        return crate::writes::relay_write as *const () as usize;
    }
    (wrapper.next.address()).unwrap_or(missing as *const () as usize)
}
