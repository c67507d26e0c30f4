-- Runs a script with a frozen clock, and records what it sends. The server executes the commands.
-- ARGV: the settings of `Runner::run` as JSON, then the script's arguments.
-- Returns the commands, the messages, the probed keys, the watched keys and the script's reply.
local real, case = redis, cjson.decode(ARGV[1])
local commands, messages, probes, is_watched = {}, {}, {}, {}
local replication = real.REPL_ALL

local function count(list, ...)
  local found = 0
  for _, item in ipairs(list) do
    for _, wanted in ipairs({...}) do
      found = found + (item == wanted and 1 or 0)
    end
  end
  return found
end

local function is_error(reply)
  return type(reply) == 'table' and reply.err
end

---- The clock ----

-- Every expiry is stretched by `case.scale`, so the real time that a case takes rounds to 0 ms.
local function stretch_expiry(command)
  for at = 3, command.n do
    local time = tonumber(string.match(tostring(command[at]), '^%d+$') or '')
    if time and command[1] == 'PEXPIREAT' then
      command[at] = string.format('%.0f', time > case.now and case.real_now + (time - case.now) * case.scale or 1)
    elseif time and (command[1] == 'PEXPIRE' or command[at - 1] == 'PX') then
      command[at] = string.format('%.0f', time * case.scale)
    end
  end
end

local function in_simulated_time(name, reply)
  if name == 'TIME' then
    return {tostring(math.floor(case.now / 1000)), tostring(case.now % 1000 * 1000 + case.microseconds)}
  elseif name == 'PTTL' and reply >= 0 then
    return math.floor(reply / case.scale + 0.5)
  elseif name == 'PTTL' and reply == -2 and case.kvrocks then
    -- Kvrocks keeps the expiry of a set whose last member was removed.
    return 7000
  elseif name == 'PEXPIRETIME' and reply >= 0 then
    return case.now + math.floor((reply - case.real_now) / case.scale + 0.5)
  end
  return reply
end

---- Other servers ----

local function with_numeric_scores(command, reply)
  if command[command.n] == 'WITHSCORES' then
    for at = 2, #reply, 2 do
      reply[at] = tonumber(reply[at])
    end
  end
  return command[1] == 'ZSCORE' and tonumber(reply) or reply
end

local function without_coercion(compare)
  return function(...)
    for _, value in ipairs({...}) do
      assert(type(value) == 'number', 'Dragonfly cannot compare a number with a string')
    end
    return compare(...)
  end
end

---- Commands ----

-- Any further command would fail under the ACLs that users already have.
local READS = {'GET', 'PTTL', 'PEXPIRETIME', 'TYPE', 'ZSCORE', 'ZCARD', 'ZRANGE', 'LRANGE'}
local OTHERS = {
  'SET', 'GETEX', 'DEL', 'PEXPIRE', 'PEXPIREAT', 'ZADD', 'ZREM', 'ZREMRANGEBYSCORE', 'RPUSH', 'LSET', 'LREM', 'LTRIM',
  'TIME', 'PUBLISH', 'SPUBLISH'
}

local function record(command)
  local name, key, words = command[1], command[2], {}
  assert(count(READS, name) + count(OTHERS, name) > 0, 'a command needs a new ACL permission')
  assert(count({'PEXPIRE', 'PEXPIREAT'}, name) == 0 or command.n == 3, 'Redis 6.2 has no options for an expiry')
  for at = 1, command.n do
    assert(type(command[at]) ~= 'number' or command[at] < 1000, 'Redis 7.2.0 may pass a number in exponent notation')
    words[at] = tostring(command[at])
  end
  table.insert(commands, table.concat(words, ' '))
  if count(READS, name) > 0 then
    probes, is_watched[tostring(key)] = {}, true
  elseif name == 'SET' and table.concat(words, ' ', 3) == ' NX PX 1' then
    table.insert(probes, key)
  else
    is_watched[tostring(key)] = false
  end
end

-- Returns the number of simulated subscribers. An empty message only looks for them, so it is not recorded.
local function publish(name, channel, message)
  assert(case.dragonfly or replication == real.REPL_NONE, 'a message is replicated')
  -- Redis 6.2 has no SPUBLISH.
  local reply = real.pcall('PUBLISH', channel, message)
  if is_error(reply) then
    return reply
  end
  channel = (name == 'SPUBLISH' and 'shard ' or '') .. channel
  local receivers = count(case.subscribers, channel, name == 'PUBLISH' and '*')
  if receivers > 0 and message ~= '' then
    table.insert(messages, channel .. " '" .. message .. "'")
  end
  return receivers
end

local function protected_call(...)
  local command, name, key = {n = select('#', ...), ...}, ...
  record(command)
  if name == 'PUBLISH' or name == 'SPUBLISH' then
    return publish(...)
  end
  assert(replication == real.REPL_ALL, 'a command is not replicated')
  assert(name == 'TIME' or count(KEYS, key) > 0, 'a key is not declared')
  if case.migrating and key and real.call('EXISTS', key) == 0 then
    return {err = 'ERR Script attempted to access a non local key in a cluster node'}
  end
  if case.kvrocks and name == 'SET' and real.call('TYPE', key).ok ~= 'string' then
    real.call('DEL', key)
  end
  stretch_expiry(command)
  local reply = real.pcall(unpack(command, 1, command.n))
  if is_error(reply) then
    return reply
  end
  return in_simulated_time(name, case.dragonfly and with_numeric_scores(command, reply) or reply)
end

---- The script's environment ----

local math = setmetatable({max = without_coercion(math.max), min = without_coercion(math.min)}, {__index = math})
local redis = {pcall = protected_call, error_reply = real.error_reply}

function redis.call(...)
  local reply = protected_call(...)
  return is_error(reply) and error(reply.err, 0) or reply
end

if not case.dragonfly then
  redis.REPL_NONE, redis.REPL_ALL = real.REPL_NONE, real.REPL_ALL
  function redis.set_repl(mode)
    real.set_repl(mode)
    replication = mode
  end
end

-- Each loop of a mutant calls this.
local iterations = 0
local function count_iteration()
  iterations = iterations + 1
  assert(iterations < 1000, 'endless loop')
end

local ok, reply = pcall(function(KEYS, ARGV)
SCRIPT
end, {unpack(KEYS)}, {unpack(ARGV, 2)})

-- An error anywhere in the reply would hide the rest of the outcome from the client.
local function errors_as_statuses(value)
  for at, item in ipairs(type(value) == 'table' and value or {}) do
    value[at] = errors_as_statuses(item)
  end
  return is_error(value) and {ok = value.err} or value or false
end

if not ok then
  reply = {err = is_error(reply) or tostring(reply)}
end
local watched = {}
for _, key in ipairs(KEYS) do
  watched[#watched + 1] = is_watched[key] and key or nil
end
return {table.concat(commands, '\n'), messages, probes, watched, errors_as_statuses(reply)}
