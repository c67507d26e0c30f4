-- Acquires a read lock or a permit on all keys, or on none.
-- Each key is a sorted set of token -> expiry in ms of the server clock, and expires with its last member. It has the name of
-- the exclusive lock, so a plain SET NX fails while it exists. A sorted set without an expiry is not a lock.
-- ARGV: token, ttl in ms, maximum number of holders or 0 for no limit, 0, then any number of abandoned tokens.
-- Returns {0, 0} if granted. Otherwise returns {index of a held key, ms until a retry makes sense or a negative number},
-- followed by the length and the first 2048 bytes of a string value, or by the type of a value that is not a lock.
-- Returns an error if the server would let a writer overwrite the key.
local now = now_ms()
local limit = tonumber(ARGV[3])

local function held(reply)
  if #KEYS > 1 then
    probe(KEYS)
  end
  return reply
end

-- Abandoned tokens are removed only if the lock is granted, because one of them may be the caller's reservation.
local abandoned, replaced, new_key = {}, {}
for at = 5, #ARGV do
  abandoned[ARGV[at]] = true
end
for i, key in ipairs(KEYS) do
  local kind = redis.call('TYPE', key).ok
  if kind == 'zset' and redis.call('PTTL', key) >= 0 then
    redis.call('ZREMRANGEBYSCORE', key, '-inf', ms(now))
    local retry = retry_if_moved(key)
    if retry then
      return retry
    elseif limit > 0 and not redis.call('ZSCORE', key, ARGV[1]) then
      local holders = redis.call('ZCARD', key)
      for token in pairs(abandoned) do
        holders = holders - (redis.call('ZSCORE', key, token) and 1 or 0)
      end
      if holders >= limit then
        return held({i, redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')[2] - now})
      end
    end
  elseif kind == 'string' then
    local holder = redis.call('GET', key)
    if not abandoned[holder] then
      return held({i, redis.call('PTTL', key), #holder, string.sub(holder, 1, 2048)})
    end
    replaced[#replaced + 1] = key
  elseif kind ~= 'none' then
    return held({i, redis.call('PTTL', key), kind})
  end
  new_key = new_key or kind ~= 'zset' and key
end
for _, key in ipairs(replaced) do
  redis.call('DEL', key)
  local retry = retry_if_moved(key)
  if retry then
    return retry
  end
end
for _, key in ipairs(KEYS) do
  local expiry = redis.call('ZSCORE', key, ARGV[1])
  if not expiry or tonumber(expiry) < now + ARGV[2] then
    redis.call('ZADD', key, ms(now + ARGV[2]), ARGV[1])
  end
  -- The SET NX of Kvrocks overwrites a key of another type. This test destroys the set there, so it must have no other member.
  local test = key == new_key and redis.pcall('SET', key, '', 'NX', 'PX', '1')
  if test and test.ok then
    redis.call('DEL', key)
    return redis.error_reply('ERR SET NX overwrites a sorted set')
  end
  if #ARGV > 4 then
    redis.pcall('ZREM', key, unpack(ARGV, 5))
  end
  local last = tonumber(redis.call('ZRANGE', key, -1, -1, 'WITHSCORES')[2])
  local reply = redis.pcall('PEXPIREAT', key, ms(last))
  if type(reply) == 'table' then
    -- The ACL lacks PEXPIREAT. Do not leave a key without an expiry.
    redis.call('ZREM', key, ARGV[1])
    return reply
  end
end
return {0, 0}
