// The imports of version 1 of the plugin ABI. The compiler takes the import module's name from this file's name.

export const enum Field { Topic, Payload, ContentType, Retain, Sender, NodeName, Time, TimeUncertain }

export const enum Table { Headers, Settings, State, Tags }

export const enum Level { Debug, Info, Warning, Error }

export declare function read(field: Field, ptr: usize, capacity: i32): i32;
export declare function get(table: Table, key: usize, keyLength: i32, ptr: usize, capacity: i32): i32;
export declare function set(field: Field, ptr: usize, length: i32): void;
export declare function put(table: Table, key: usize, keyLength: i32, ptr: usize, length: i32): void;
export declare function remove(key: usize, keyLength: i32): void;
export declare function copy_input(): void;
export declare function emit(): void;
export declare function fail(ptr: usize, length: i32): void;
export declare function log(level: Level, ptr: usize, length: i32): void;
export declare function now(): i64;
