-- The end of the queue script, which chooses what the call does. queue_call.lua describes its arguments.
if key_count == 1 and args.release then
  return args.token and hand_off() or release_one()
elseif key_count == 1 then
  return request(lock_at(1))
elseif args.limit then
  return request_readers()
elseif args.release then
  return release_all()
end
return queue_overdue()
