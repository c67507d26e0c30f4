-- Releases a read lock or a permit on each key, or retains it for the given time.
-- ARGV: token, retention in ms or 0.
-- Returns the indices of the keys on which the token was not held.
--
-- A retained member gets the suffix ' kept', like the value of a retained exclusive lock.
local now = now_ms()
local kept = ARGV[1] .. ' kept'

-- Returns the latest expiry in the key, not counting `member`, or nil if there is none.
local function last_expiry(key, member)
  local last = redis.call('ZRANGE', key, -2, -1, 'WITHSCORES')
  for at = #last, 2, -2 do
    if last[at - 1] ~= member then
      return tonumber(last[at])
    end
  end
end

local lost = {}
for i, key in ipairs(KEYS) do
  local member = ARGV[1]
  local score = redis.pcall('ZSCORE', key, member)
  if score == false then
    member = kept
    score = redis.pcall('ZSCORE', key, member)
  end
  -- Redis returns the score as text and Dragonfly as a number. An error means that the key has another type.
  local expiry = tonumber(score)
  if not expiry or expiry <= now then
    lost[#lost + 1] = i
    -- An acquisition may have removed this token as abandoned, which leaves the key's expiry too late.
    -- Kvrocks still reports that expiry when the set is empty.
    local last = (expiry or not score) and redis.call('PTTL', key) >= 0 and last_expiry(key)
    if last then
      redis.call('PEXPIREAT', key, ms(last))
    end
  elseif ARGV[2] == '0' then
    local last = last_expiry(key, member)
    redis.call('ZREM', key, member)
    if last then
      redis.call('PEXPIREAT', key, ms(last))
    end
  elseif member == ARGV[1] or expiry > now + ARGV[2] then
    -- PEXPIREAT comes first: it lets the ZADD pass on a server that is out of memory.
    redis.call('PEXPIREAT', key, ms(math.max(last_expiry(key), now + ARGV[2])))
    redis.call('ZADD', key, ms(now + ARGV[2]), kept)
    redis.call('ZREM', key, ARGV[1])
    redis.call('PEXPIREAT', key, ms(last_expiry(key)))
  end
end
if #lost > 0 or #KEYS > 1 then
  probe(KEYS)
end
return lost
