import "@fontsource-variable/inter";
import "./style.css";

export const metadata = { title: "Corner Kitchen", icons: "data:," };

export default function Layout({ children }) {
  return (
    <html lang="en">
      <body>{children}</body>
    </html>
  );
}
