//! Functions that the linker prefers to those of the C library. Each has the contract of the original, and makes its
//! system call unless the simulation is responsible.

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use libc::{c_char, c_int, c_long, c_uint, c_void, clockid_t, iovec, off64_t, ssize_t, syscall, timespec};

use crate::disk::{Disk, TOTAL_BYTES};
use crate::environment;
use crate::space::{Extent, PAGE_BYTES};

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, count: usize, flags: c_uint) -> ssize_t {
    let Some(bytes) = environment::random_bytes(count) else {
        // SAFETY: the arguments are the caller's.
        return unsafe { syscall(libc::SYS_getrandom, buffer, count, flags) } as ssize_t;
    };
    // SAFETY: the caller's buffer has room for `count` bytes.
    unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), count) };
    count as ssize_t
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let simulated = match clock {
        libc::CLOCK_REALTIME => environment::unix_time(),
        libc::CLOCK_MONOTONIC => environment::monotonic_time(uptime),
        _ => None,
    };
    let Some(now) = simulated else {
        // SAFETY: the arguments are the caller's.
        return unsafe { syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    // SAFETY: the caller passes a writable `timespec`.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos() as _ }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const c_void, count: usize) -> ssize_t {
    // SAFETY: the arguments are the caller's.
    tracked_write(fd, None, count, || unsafe { syscall(libc::SYS_write, fd, buffer, count) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn writev(fd: c_int, parts: *const iovec, part_count: c_int) -> ssize_t {
    // SAFETY: the caller passes `part_count` parts.
    let count = (0..part_count as isize).map(|at| unsafe { *parts.offset(at) }.iov_len).sum();
    // SAFETY: the arguments are the caller's.
    tracked_write(fd, None, count, || unsafe { syscall(libc::SYS_writev, fd, parts, part_count) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, buffer: *const c_void, count: usize, offset: off64_t) -> ssize_t {
    // SAFETY: the arguments are the caller's.
    tracked_write(fd, Some(offset), count, || unsafe {
        syscall(libc::SYS_pwrite64, fd, buffer, count, offset)
    })
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    tracked_sync(libc::SYS_fsync, fd)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    tracked_sync(libc::SYS_fdatasync, fd)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statx(
    fd: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    status: *mut libc::statx,
) -> c_int {
    // SAFETY: the arguments are the caller's.
    let result = unsafe { syscall(libc::SYS_statx, fd, path, flags, mask, status) } as c_int;
    if result == 0 {
        // SAFETY: the kernel has just written to `status`.
        let libc::statx { stx_ino: inode, stx_btime: created, .. } = unsafe { &mut *status };
        let reported = Disk::creation_time(*inode, Duration::new(created.tv_sec as u64, created.tv_nsec));
        created.tv_sec = reported.as_secs() as _;
        created.tv_nsec = reported.subsec_nanos();
    }
    result
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: c_int, length: off64_t) -> c_int {
    if let Some((_, file)) = locate(fd) {
        file.resize(length as u64);
    }
    // SAFETY: the call has no pointers.
    unsafe { syscall(libc::SYS_ftruncate, fd, length) as c_int }
}

#[unsafe(no_mangle)]
extern "C" fn fallocate64(fd: c_int, mode: c_int, offset: off64_t, length: off64_t) -> c_int {
    if locate(fd).is_some_and(|(disk, file)| !disk.allocate(file, &(offset as u64..(offset + length) as u64)))
    {
        return no_space();
    }
    // SAFETY: the call has no pointers.
    unsafe { syscall(libc::SYS_fallocate, fd, mode, offset, length) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs64(path: *const c_char, status: *mut libc::statvfs64) -> c_int {
    // SAFETY: the arguments are the caller's, and both structures are the same on 64-bit systems.
    let result = unsafe { libc::statvfs(path, status.cast()) };
    // SAFETY: the caller passes a C string.
    let path = unsafe { CStr::from_ptr(path) }.to_string_lossy();
    if let Some(disk) = Disk::at(Path::new(&*path)).filter(|_| result == 0) {
        // SAFETY: the call above has written to `status`.
        let status = unsafe { &mut *status };
        status.f_frsize = PAGE_BYTES;
        status.f_blocks = TOTAL_BYTES / PAGE_BYTES;
        status.f_bavail = disk.free_bytes() / PAGE_BYTES;
    }
    result
}

#[unsafe(no_mangle)]
unsafe extern "C" fn bind(fd: c_int, address: *const libc::sockaddr, length: libc::socklen_t) -> c_int {
    // SAFETY: the arguments are the caller's.
    let result = unsafe { syscall(libc::SYS_bind, fd, address, length) } as c_int;
    // A node's health check binds a socket to learn whether its machine still has the address on the in-memory network.
    let is_foreign =
        result != 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EADDRNOTAVAIL);
    if is_foreign && environment::unix_time().is_some() { 0 } else { result }
}

fn uptime() -> Duration {
    let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is writable.
    unsafe { syscall(libc::SYS_clock_gettime, libc::CLOCK_MONOTONIC, &raw mut time) };
    Duration::from_secs(time.tv_sec as u64)
}

fn no_space() -> c_int {
    // SAFETY: this is the address of the thread's `errno`.
    unsafe { libc::__errno_location().write(libc::ENOSPC) };
    -1
}

fn tracked_write(
    fd: c_int,
    offset: Option<off64_t>,
    count: usize,
    write: impl FnOnce() -> c_long,
) -> ssize_t {
    if let Some((disk, file)) = locate(fd) {
        // SAFETY: the call has no pointers.
        let offset = offset.unwrap_or_else(|| unsafe { libc::lseek64(fd, 0, libc::SEEK_CUR) }) as u64;
        let range = offset..offset + count as u64;
        if disk.is_full() || !disk.allocate(file, &range) {
            return no_space() as ssize_t;
        }
        disk.before_write(fd, file.inode, range).expect("the file should be readable");
    }
    write() as ssize_t
}

fn tracked_sync(call: c_long, fd: c_int) -> c_int {
    let Some((disk, file)) = locate(fd) else {
        // SAFETY: the call has no pointers.
        return unsafe { syscall(call, fd) } as c_int;
    };
    disk.sync(file.inode);
    0
}

/// Returns the simulated disk and the extent of a file or directory.
fn locate(fd: c_int) -> Option<(Arc<Disk>, Extent)> {
    let mut status = MaybeUninit::uninit();
    // SAFETY: `status` is writable, and is initialised if the call succeeds.
    let status = unsafe { (libc::fstat64(fd, status.as_mut_ptr()) == 0).then(|| status.assume_init()) }?;
    if !matches!(status.st_mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR) {
        return None;
    }
    Some((Disk::of(fd, status.st_ino)?, Extent { inode: status.st_ino, length: status.st_size as u64 }))
}
