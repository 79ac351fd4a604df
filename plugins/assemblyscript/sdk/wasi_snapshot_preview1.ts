// The WASI import that seeds `Math.random`. The compiler takes the import module's name from this file's name.

export declare function random_get(ptr: usize, length: i32): i32;
