// The keys in which commands keep their state. tools/reserved_keys.py describes them.

export const RESERVED_PREFIX = ".kvp2p/";
export const IMPORT_PREFIX = `${RESERVED_PREFIX}import/`;
export const SCOPED_PREFIX = `${IMPORT_PREFIX}in/`;
export const ROLLOUT_KEY = `${RESERVED_PREFIX}rollout`;
export const SAVED_PREFIX = `${RESERVED_PREFIX}saved/`;
export const HEARTBEAT_KEY = `${SAVED_PREFIX}heartbeat`;
