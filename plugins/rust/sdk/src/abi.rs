//! Version 1 of the plugin ABI as safe functions. Native builds use the fake node instead of the imports.

#[cfg(target_family = "wasm")]
pub(crate) use self::imports::*;
#[cfg(not(target_family = "wasm"))]
pub(crate) use crate::fake::imports::*;

/// A field of the input or of the next output.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Field {
    Topic = 0,
    Payload = 1,
    ContentType = 2,
    Retain = 3,
    Sender = 4,
    NodeName = 5,
    Time = 6,
    TimeUncertain = 7,
}

/// A key-value table of the node.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Table {
    Headers = 0,
    Settings = 1,
    State = 2,
    Tags = 3,
}

pub(crate) fn read_text(field: Field) -> String {
    into_text(read(field))
}

pub(crate) fn get_text(table: Table, key: &str) -> Option<String> {
    get(table, key.as_bytes()).map(into_text)
}

fn into_text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes)
        .unwrap_or_else(|invalid| String::from_utf8_lossy(invalid.as_bytes()).into_owned())
}

#[cfg(target_family = "wasm")]
mod imports {
    use std::ptr::null_mut;

    use super::{Field, Table};

    mod raw {
        use super::{Field, Table};

        #[link(wasm_import_module = "macula")]
        unsafe extern "C" {
            pub(super) fn read(field: Field, ptr: *mut u8, capacity: usize) -> usize;
            pub(super) fn get(
                table: Table,
                key: *const u8,
                key_len: usize,
                ptr: *mut u8,
                capacity: usize,
            ) -> isize;
            pub(super) fn set(field: Field, ptr: *const u8, len: usize);
            pub(super) fn put(table: Table, key: *const u8, key_len: usize, ptr: *const u8, len: usize);
            pub(super) fn remove(key: *const u8, key_len: usize);
            pub(crate) safe fn copy_input();
            pub(crate) safe fn emit();
            pub(super) fn fail(ptr: *const u8, len: usize);
            pub(super) fn log(level: u32, ptr: *const u8, len: usize);
            pub(crate) safe fn now() -> i64;
        }
    }

    pub(crate) use raw::{copy_input, emit, now};

    pub(crate) fn read(field: Field) -> Vec<u8> {
        // SAFETY: With a capacity of 0, the node writes nothing.
        let len = unsafe { raw::read(field, null_mut(), 0) };
        let mut value = Vec::with_capacity(len);
        // SAFETY: The input does not change during a handler, so the node initializes exactly `len` bytes.
        unsafe {
            raw::read(field, value.as_mut_ptr(), len);
            value.set_len(len);
        }
        value
    }

    pub(crate) fn get(table: Table, key: &[u8]) -> Option<Vec<u8>> {
        // SAFETY: The node reads only `key`, and writes nothing with a capacity of 0.
        let len = unsafe { raw::get(table, key.as_ptr(), key.len(), null_mut(), 0) };
        let mut value = vec![0; usize::try_from(len).ok()?];
        // SAFETY: The node reads only `key`, and writes only within `value`.
        unsafe { raw::get(table, key.as_ptr(), key.len(), value.as_mut_ptr(), value.len()) };
        Some(value)
    }

    pub(crate) fn set(field: Field, value: &[u8]) {
        // SAFETY: The node only reads the slice.
        unsafe { raw::set(field, value.as_ptr(), value.len()) }
    }

    pub(crate) fn put(table: Table, key: &[u8], value: &[u8]) {
        // SAFETY: The node only reads the slices.
        unsafe { raw::put(table, key.as_ptr(), key.len(), value.as_ptr(), value.len()) }
    }

    pub(crate) fn remove(key: &[u8]) {
        // SAFETY: The node only reads the slice.
        unsafe { raw::remove(key.as_ptr(), key.len()) }
    }

    pub(crate) fn fail(text: &str) {
        // SAFETY: The node only reads the string.
        unsafe { raw::fail(text.as_ptr(), text.len()) }
    }

    pub(crate) fn log(level: crate::log::Level, text: &str) {
        // SAFETY: The node only reads the string.
        unsafe { raw::log(level as u32, text.as_ptr(), text.len()) }
    }
}
