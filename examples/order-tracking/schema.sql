PRAGMA journal_mode = WAL;
CREATE TABLE users (name TEXT PRIMARY KEY, role TEXT);
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer, item, status, courier);
CREATE TABLE outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, revoke, topic, text);

CREATE TRIGGER placed AFTER INSERT ON orders BEGIN
  UPDATE orders SET status = 'placed' WHERE id = new.id;
END;

CREATE TRIGGER changed AFTER UPDATE OF status ON orders BEGIN
  INSERT INTO outbox (revoke) SELECT old.customer WHERE old.status = 'accepted';
  INSERT INTO outbox (topic, text) VALUES
    ('order.' || new.id, new.status),
    ('customer.' || new.customer, ''),
    ('staff', '');
END;

CREATE TRIGGER dismissed AFTER DELETE ON users BEGIN
  INSERT INTO outbox (revoke, topic, text) VALUES (old.name, 'staff', '');
  UPDATE orders SET status = 'paid', courier = NULL
    WHERE status = 'accepted' AND courier = old.name;
END;
