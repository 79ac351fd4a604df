//! Functions that the linker prefers to those of the C library. Each has the contract of the original, and makes its
//! system call unless the simulation is responsible.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::Duration;

use libc::{c_char, c_int, c_long, c_uint, c_void, clockid_t, iovec, off64_t, ssize_t, syscall, timespec};

use crate::disk::Disk;
use crate::environment;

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
    let Some(now) = environment::unix_time().filter(|_| clock == libc::CLOCK_REALTIME) else {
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

fn tracked_write(
    fd: c_int,
    offset: Option<off64_t>,
    count: usize,
    write: impl FnOnce() -> c_long,
) -> ssize_t {
    if let Some((disk, inode)) = locate(fd) {
        if disk.is_full() {
            // SAFETY: this is the address of the thread's `errno`.
            unsafe { libc::__errno_location().write(libc::ENOSPC) };
            return -1;
        }
        // SAFETY: the call has no pointers.
        let offset = offset.unwrap_or_else(|| unsafe { libc::lseek64(fd, 0, libc::SEEK_CUR) }) as u64;
        disk.before_write(fd, inode, offset..offset + count as u64).expect("the file should be readable");
    }
    write() as ssize_t
}

fn tracked_sync(call: c_long, fd: c_int) -> c_int {
    let Some((disk, inode)) = locate(fd) else {
        // SAFETY: the call has no pointers.
        return unsafe { syscall(call, fd) } as c_int;
    };
    disk.sync(inode);
    0
}

/// Returns the simulated disk and the inode of a file or directory.
fn locate(fd: c_int) -> Option<(Arc<Disk>, u64)> {
    let mut status = MaybeUninit::uninit();
    // SAFETY: `status` is writable, and is initialised if the call succeeds.
    let status = unsafe { (libc::fstat64(fd, status.as_mut_ptr()) == 0).then(|| status.assume_init()) }?;
    if !matches!(status.st_mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR) {
        return None;
    }
    Some((Disk::of(fd, status.st_ino)?, status.st_ino))
}
