-- Reads the holder of a key after a release did not find its token there.
-- KEYS: the locks. ARGV: token, index of a key, number of bytes.
-- Returns nil if the key is absent, 1 if it holds the token after all, else {length of the value, its first bytes}.
-- The error for a key of another type is returned only after the probe, because the other keys are absent by now.
local found = redis.pcall('GET', KEYS[tonumber(ARGV[2])])
probe(KEYS)
if type(found) == 'table' then
  return found
elseif found == ARGV[1] then
  return 1
end
return found and {#found, string.sub(found, 1, tonumber(ARGV[3]))}
