export const getStaticProps = () => ({ props: { text: "The price" } });

export default function Price({ text }) {
  return <h1>{text}</h1>;
}
