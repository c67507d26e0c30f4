-- Removes a waiter's reservation from a lock, or its entries from a queue. It names only one key, so it also runs while a
-- Cluster slot migrates, when queue.lua is rejected. It notifies nobody: the other waiters retry within a second.
-- KEYS: a lock or a queue. ARGV: the value of the waiter's entry.
-- Returns nil.
local value = ARGV[1]
if redis.pcall('GET', KEYS[1]) == value then
  redis.call('DEL', KEYS[1])
end
-- The limit is that of find_entries.
for _, text in ipairs(redis.pcall('LRANGE', KEYS[1], -5000, -1)) do
  if string.sub(text, -#value) == value then
    redis.call('LREM', KEYS[1], 1, text)
  end
end
probe(KEYS)
