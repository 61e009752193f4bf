//! Reads single keys from the terminal, or from a pipe.

use std::io::{IsTerminal as _, Read as _};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// Gives the terminal its settings back when it is dropped.
pub(super) struct Keys {
    pressed: Receiver<char>,
    saved: Option<libc::termios>,
}

impl Keys {
    pub(super) fn open() -> Keys {
        let (sender, pressed) = mpsc::channel();
        let is_terminal = std::io::stdin().is_terminal();
        // SAFETY: both calls only return a number.
        let is_in_front = unsafe { libc::tcgetpgrp(libc::STDIN_FILENO) == libc::getpgrp() };
        // The kernel stops a background job that reads its terminal (termios(3)).
        if is_terminal && !is_in_front {
            return Keys {
                pressed,
                saved: None,
            };
        }
        let saved = is_terminal.then(take_single_keys).flatten();
        std::thread::spawn(move || {
            let bytes = std::io::stdin().lock().bytes().map_while(Result::ok);
            let mut is_in_sequence = false;
            for byte in bytes {
                // An arrow key sends ESC, `[` and a letter, and a function key digits too.
                let was_in_sequence = is_in_sequence;
                let ends = byte.is_ascii_alphabetic() && byte != b'O' || byte == b'~';
                is_in_sequence = byte == 0x1b || is_in_sequence && !ends;
                if !was_in_sequence && byte.is_ascii_graphic() && sender.send(byte.into()).is_err()
                {
                    return;
                }
            }
        });
        Keys { pressed, saved }
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.saved.is_some()
    }

    /// Waits a while for a key. The end of the input is no reason to stop.
    pub(super) fn next(&self, patience: Duration) -> Option<char> {
        let key = self.pressed.recv_timeout(patience);
        if key == Err(RecvTimeoutError::Disconnected) {
            #[expect(clippy::disallowed_methods, reason = "a deadline")]
            std::thread::sleep(patience);
        }
        key.ok()
    }
}

/// Switches off the echo and the wait for a whole line. Ctrl-C still sends its signal. Returns the
/// former settings.
fn take_single_keys() -> Option<libc::termios> {
    // SAFETY: `termios` is plain data, and lives through the calls.
    unsafe {
        let mut saved: libc::termios = std::mem::zeroed();
        if libc::tcgetattr(libc::STDIN_FILENO, &raw mut saved) != 0 {
            return None;
        }
        let mut single = saved;
        single.c_lflag &= !(libc::ICANON | libc::ECHO);
        (single.c_cc[libc::VMIN], single.c_cc[libc::VTIME]) = (1, 0);
        (libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const single) == 0)
            .then_some(saved)
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(saved) = &self.saved {
            // SAFETY: the settings live through the call.
            unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSAFLUSH, saved) };
        }
    }
}
